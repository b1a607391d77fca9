"""Learners of several ranks, as processes: replicas, FSDP2 and tensor parallelism in one run."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from atoll.control.stored_run import StoredRun
from atoll.testing.ports import free_port
from atoll.testing.waiting import wait_for
from tests.support.paths import ROOT
from tests.support.processes.child import Process, Start
from tests.support.tapes import run_audit, summarise_run, tape_lines

SETTINGS = {"steps": 40, "interval": 8, "fragments": 2, "overlap": 1}


def ranks(start: Start, served: Process, meet: Path, how: str, count: int, **options: Any) -> list[Process]:
    """The processes of one learner."""
    address = f"127.0.0.1:{served.lines[0]['port']}"
    given = {"address": address, "count": count, "meet": str(meet), "how": how, "name": how, **options}
    return [start("rank", number=number, **given) for number in range(count)]


@pytest.fixture
def served(start: Start, request: pytest.FixtureRequest) -> Process:
    """A syncer. With an indirect parameter: SETTINGS but for these."""
    syncer = start("syncer", settings={**SETTINGS, **getattr(request, "param", {})})
    syncer.expect("listening")
    return syncer


LATE = {"late": True}
FAR = {"machines": 2}
LONG = {"steps": 160}
"""Such an accelerator has a fragment ready for one slot of four: of 40 slots, not of 10, so that a few surely merge."""
WIDE = {"width": 8192}
SLICED = LONG | {"bits": 2, "fragments": 4}
"""Tensors that are quantized, and cut into rows of which some ranks hold none."""


@pytest.mark.parametrize(("how", "count", "options", "served"), [
    ("ddp", 2, {}, {}),
    *(pytest.param(*case, marks=pytest.mark.slow) for case in (
        ("fsdp", 2, {}, {}), ("hsdp", 4, FAR | WIDE, {"bits": 2, "fragments": 4}), ("tp", 2, FAR | WIDE, SLICED),
        ("fsdp", 2, LATE | WIDE, SLICED), ("ddp", 2, LATE | FAR, LONG), ("fsdp", 2, LATE | FAR, LONG),
        ("plain", 1, LATE, LONG), ("ddp", 4, LATE | FAR | WIDE, SLICED), ("hsdp", 4, LATE | WIDE, SLICED),
    )),
], indirect=["served"])  # fmt: skip
def test_ranks__are_one_learner__that_ends_with_equal_bits_on_all(
    start, served, tmp_path: Path, how: str, count: int, options: dict[str, Any]
) -> None:
    """Also where the model is on an accelerator that is late, and where the ranks are on two machines."""
    every = ranks(start, served, tmp_path / "meet", how, count, **options)
    done = [process.expect("done") for process in every]
    assert [process.wait() for process in every] == [0] * count
    assert served.wait() == 0
    assert len({line["hash"] for line in done}) == len({line["steps"] for line in done}) == 1
    [end] = tape_lines(tmp_path / "run", "sessionendline")
    assert end["session"][0] == how
    assert end["tokens"] == done[0]["steps"] * (4 if how == "tp" else 4 * count), (
        "ranks that share a batch count it once"
    )
    merged = [line for line in tape_lines(tmp_path / "run", "slotline") if line["merged"]]
    assert len(merged) >= (3 if "late" in options else 8)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, FAR], ids=["one machine", "two"])
def test_one_rank_dies__the_other_ends_with_its_name__and_both_come_back(start, served, tmp_path, options) -> None:
    first, second = ranks(start, served, tmp_path / "meet", "ddp", 2, step_s=0.05, reports_errors=True, **options)
    second.expect("step", lambda line: line["n"] >= 8)
    second.kill()
    assert first.wait() != 0
    both = ranks(start, served, tmp_path / "again", "ddp", 2, join={"name_wait_s": 30.0})
    done = [process.expect("done") for process in both]
    assert done[0]["hash"] == done[1]["hash"]
    assert served.wait() == 0
    sessions = [end["session"] for end in tape_lines(tmp_path / "run", "sessionendline")]
    assert [name for name, _ in sessions] == ["ddp", "ddp"]
    assert "rank_lost" in tape_lines(tmp_path / "run", "sessionendline")[0]["reason"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("count", "victim", "fails", "others_hang"),
    [
        pytest.param(2, 1, "script", False, id="in its script"),
        pytest.param(2, 1, "script", True, id="while rank 0 hangs"),
        pytest.param(4, 3, "script", True, id="behind a relay"),
        pytest.param(4, 3, "step", False, id="in learner.step, behind a relay"),
    ],
)
def test_any_rank_fails__the_status_has_its_error(start, served, tmp_path, count, victim, fails, others_hang) -> None:
    given = {"address": f"127.0.0.1:{served.lines[0]['port']}", "count": count, "meet": str(tmp_path / "meet")}
    given |= {"name": "ddp", "machines": count // 2, "reports_errors": True}
    for number in range(count):
        start("rank", number=number, **given, **({"fails": fails} if number == victim else {"hangs": others_hang}))
    wait_for(lambda: "ended" in [line["state"] for line in tape_lines(tmp_path / "run", "memberline")], "its end")
    [learner] = StoredRun(tmp_path / "run").status().learners
    assert learner.reason == f"its script failed (KeyError on rank {victim})"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("victim", "call"),
    [
        pytest.param(1, ("RankSocket", "send_bytes", 1), id="relay, while joining"),
        pytest.param(1, ("RankSocket", "send_bytes", 7), id="relay, between its two replicas"),
        pytest.param(0, ("RankSocket", "send_bytes", 4), id="source"),
        pytest.param(3, ("RankSocket", "receive_into", 4), id="leaf"),
    ],
)
def test_a_rank_dies_in_a_relay__none_hangs__and_all_come_back(start, served, tmp_path, victim, call) -> None:
    """Each rank has a machine of its own, so rank 1 passes the updates on to ranks 2 and 3."""
    given = {"address": f"127.0.0.1:{served.lines[0]['port']}", "count": 4, "meet": str(tmp_path / "meet")}
    given |= {"name": "ddp", "machines": 4, "step_s": 0.05}
    dies = {victim: ["after", "atoll.learner.ranks.messages", *call]}
    every = [start("rank", number=number, dies=dies.get(number), **given) for number in range(4)]
    assert [process.wait() for process in every] == [-9 if number == victim else 1 for number in range(4)]
    again = ranks(start, served, tmp_path / "again", "ddp", 4, machines=4, join={"name_wait_s": 30.0})
    assert len({process.expect("done")["hash"] for process in again}) == 1
    assert served.wait() == 0


@pytest.mark.slow
@pytest.mark.parametrize(("how", "first", "second", "words"), [
    ("fsdp", {}, {"nan_at": 12}, r"DivergedError.*step 12 .*not finite"),
    ("plain", {}, {}, r"ConfigError.*hold different values.*DistributedDataParallel"),
    ("ddp", {"name": "a"}, {"name": "b"}, r"ConfigError.*name='a' on rank 0 and 'b' on rank 1"),
    ("ddp", {}, {"join": {"buffers": "none"}}, r"ConfigError.*buffers='none'"),
], ids=["not finite", "drift", "two names", "one cannot join"])  # fmt: skip
def test_what_ends_one_rank__ends_all_in_the_same_words(start, served, tmp_path, how, first, second, words) -> None:
    given = {"address": f"127.0.0.1:{served.lines[0]['port']}", "count": 2, "meet": str(tmp_path / "meet")}
    given |= {"how": how, "name": how, "step_s": 0.0}
    both = [start("rank", **{**given, "number": number, **own}) for number, own in enumerate((first, second))]
    told = [process.expect("failed") for process in both]
    assert told[0]["text"] == told[1]["text"]
    assert re.search(words, f"{told[0]['error']} {told[0]['text']}"), told
    assert [process.wait() for process in both] == [1, 1]


@pytest.mark.slow
def test_learners_of_one_two_and_four_ranks__train_one_run_that_the_audit_finds_whole(start, tmp_path: Path) -> None:
    """One rank is killed in the middle, and its learner comes back."""
    served = start("syncer", settings={**SETTINGS, "steps": 600})
    served.expect("listening")
    logs = {"step_log_dir": str(tmp_path / "run" / "steps"), "step_s": 0.05}
    others = ranks(start, served, tmp_path / "1", "plain", 1, **logs)
    others += ranks(start, served, tmp_path / "4", "fsdp", 4, **logs)
    pair = ranks(start, served, tmp_path / "2", "ddp", 2, **logs)
    pair[1].expect("step", lambda line: line["n"] >= 40)
    pair[1].kill()
    assert pair[0].wait() != 0
    others += ranks(start, served, tmp_path / "2-again", "ddp", 2, join={"name_wait_s": 30.0}, **logs)
    done = [process.expect("done") for process in others]
    assert len({line["hash"] for line in done}) == 1
    assert served.wait() == 0
    summarise_run(tmp_path / "run")
    found = run_audit(tmp_path / "run")
    assert found.returncode == 0, found.stdout + found.stderr
    assert "all equal" in found.stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    "how",
    [
        "wrapped later",
        "sharded later",
        "compiled",
        "mixed precision",
        "bf16",
        "accumulated",
        "scaled",
        "restored",
        "hsdp",
    ],
)
def test_loops_as_people_write_them(start, served, tmp_path: Path, how: str) -> None:
    given = {"address": f"127.0.0.1:{served.lines[0]['port']}", "meet": str(tmp_path / "meet"), "how": how}
    count = 4 if how == "hsdp" else 2
    every = [start("loop", number=number, count=count, **given) for number in range(count)]
    if how == "sharded later":
        for process in every:
            assert re.search("sharded after atoll.join; call fully_shard", process.expect("failed")["text"])
        return
    done = [process.expect("done") for process in every]
    assert served.wait() == 0
    assert done[0]["trained"] == done[0]["steps"] == done[0]["batches"] - 2 * (how == "scaled")
    rows = [row for line in done for row in line["rows"]]
    assert len(set(rows)) == len(rows) == 4 * count * done[0]["batches"], "no row comes twice, on any rank"
    assert max(line["loss"] for line in done) < 1.0


@pytest.mark.slow
def test_a_job_of_two_learners__each_of_two_ranks(start, served, tmp_path: Path) -> None:
    every = ranks(start, served, tmp_path / "meet", "ddp", 4, learners=2)
    assert len({process.expect("done")["hash"] for process in every}) == 1
    assert served.wait() == 0
    ends = tape_lines(tmp_path / "run", "sessionendline")
    assert {(end["session"][0], end["tokens"] % 8) for end in ends} == {("ddp0", 0), ("ddp1", 0)}


@pytest.mark.slow
def test_example__under_torchrun__trains_to_the_end(start, served) -> None:
    address = f"127.0.0.1:{served.lines[0]['port']}"
    command = [
        sys.executable,
        "-m",
        "torch.distributed.run",
        "--nproc-per-node",
        "2",
        "--master-port",
        str(free_port()),
    ]
    done = subprocess.run(
        [*command, str(ROOT / "examples" / "fsdp.py")],
        capture_output=True,
        text=True,
        check=False,
        env={**os.environ, "ATOLL_JOIN": address, "PYTHONPATH": str(ROOT / "src")},
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("the run is over") == 2
    assert served.wait() == 0
