"""Real runs on thin links: they adapt (R36), and joining waits for as long as bytes arrive."""

from __future__ import annotations

from pathlib import Path

import pytest

from atoll.storage.directory.operator_requests import ask_to_stop
from atoll.storage.tape.records import SessionEndLine, SlotLine, TrafficLine
from atoll.testing.waiting import wait_for
from tests.support.launched_runs import merges
from tests.support.tapes import audit
from tests.support.wan.links import HUB, LINKS, missing, network
from tests.support.wan.runs import STAND_IN, WanRun, lines

pytestmark = pytest.mark.slow
VALUES = 2e6
JOIN = """
import os, sys, torch, atoll
from atoll.testing.waiting import wait_for
torch.manual_seed(int(sys.argv[1]))
model = torch.nn.Linear(1000, 1000, bias=False)
optimizer = torch.optim.SGD(model.parameters())
wait_for(lambda: os.path.exists(sys.argv[2]), "its turn")
learner = atoll.join(model, optimizer, timeout_s=8, options=atoll.JoinOptions(name_wait_s=0))
print(learner._rank.client.memory.progress_bytes, model.weight.sum().item(), flush=True)
learner.close()
"""


@pytest.fixture(autouse=True)
def tools() -> None:
    if missing():
        pytest.skip(missing())


def upload_bits(slots: list[SlotLine]) -> float:
    sizes_bytes = [each.wire_bytes for line in slots for each in line.merged]
    fragments = len({line.fragment for line in slots})
    return 8 * fragments * sum(sizes_bytes) / len(sizes_bytes) / VALUES


@pytest.mark.alone  # it waits for 24 merges in a row that nobody misses
def test_links_drop_to_a_tenth_and_recover__the_run_follows__survives_its_syncer__and_passes_the_audit(
    tmp_path: Path,
) -> None:
    with network([LINKS["region-300"]._replace(round_trip_ms=20)] * 2) as (hub, sites):

        def limit(up_mbit: float, down_mbit: float) -> None:
            for site in sites:
                for machine, mbit in ((site, up_mbit), (hub, down_mbit)):
                    machine.run(f"tc qdisc replace dev {site.device} root tbf rate {mbit}mbit burst 4k latency 200ms")

        def settle(*, thin: bool) -> list[SlotLine]:
            """Wait for a round with both learners in each merge, at the traffic that suits the links."""
            since = len(merges(run.path))
            found = list[SlotLine]()

            def settled() -> bool:
                found[:] = merges(run.path)[since:][-24:]
                stretch = [1, *(line.stretch for line in lines(run, TrafficLine))][-1]
                fitting = [line for line in found if len(line.merged) == 2 and (line.bits < 4) == thin]
                return len(fitting) == 24 and (stretch > 1) == thin

            wait_for(settled, f"the traffic of {'thin' if thin else 'good'} links", of=run.processes["syncer"])
            return found

        limit(10, 20)
        options = "--listen", f"{HUB}:7700", "--expected-learners", 2, "--steps", 10**6, "--keep-contributions"
        run = WanRun(hub, tmp_path, *options)
        for name, site in zip("ab", sites, strict=True):
            run.start(site, name, STAND_IN, VALUES, 0.1, ATOLL_STEP_LOGS=str(run.path / "steps"))
        assert upload_bits(settle(thin=False)) > 3
        limit(1, 2)
        assert upload_bits(settle(thin=True)) < 2.5
        run.processes["syncer"].kill()
        run.processes["syncer"].wait()
        run.start(hub, "syncer", "-m", "atoll", "syncer", "--run", run.path, *options)
        assert settle(thin=True)[-1].version.term == 2
        limit(10, 20)
        assert upload_bits(settle(thin=False)) > 3
        ask_to_stop(run.path)
        wait_for((run.path / "model" / "manifest.json").exists, "the model")
        assert not lines(run, SessionEndLine), "the model is written while learners still download it"
        assert run.summary()["yield"] == 1
        assert "all equal" in audit(run.path)


@pytest.mark.alone  # its join has only 8 s
def test_join__outlasts_its_timeout_while_bytes_arrive__and_skips_what_it_holds(tmp_path: Path) -> None:
    with network([LINKS["thin"]._replace(down_mbit=1.0)] * 3) as (hub, sites):
        run = WanRun(hub, tmp_path, "--listen", f"{HUB}:7700", "--expected-learners", 4, "--steps", 300)
        # These two start earlier and wait for the first, or its upload could end while they import PyTorch.
        run.start(sites[1], "same", "-c", JOIN, 1, run.path / "layout.json")
        run.start(sites[2], "other", "-c", JOIN, 2, run.path / "layout.json")
        run.start(sites[0], "first", "-c", JOIN, 1, run.path)
        names = "first", "same", "other"
        assert [run.processes[name].wait(120) for name in names] == [0] * 3, [*map(run.log, names)]
        results = [line.split() for name in names for line in run.log(name).splitlines() if line[0].isdigit()]
        assert [int(moved_bytes) for moved_bytes, _ in results] == pytest.approx([2e6, 0, 2e6], rel=0.05)
        assert len({checksum for _, checksum in results}) == 1
        assert "first is uploading the initial model" in run.log("same")
        assert "loading the model: " in run.log("other")
