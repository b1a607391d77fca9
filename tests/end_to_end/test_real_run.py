"""A real syncer and real learners, as processes on this machine."""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pytest
import torch
from safetensors.numpy import load_file

import atoll
from atoll.errors import ConfigError, FinishedError, JoinError, RunError
from atoll.learner.exchange.host_memory import check_single_process
from atoll.learner.exchange.step_timers import Timers
from atoll.learner.process.connection import connect, no_other_ranks
from atoll.learner.pytorch.checks.arguments import check_optimizers
from atoll.learner.pytorch.names import specs_of
from atoll.protocol.site_link.agent_pipe import Setup
from atoll.storage.directory.operator_requests import ask_to_stop
from atoll.storage.tape import records
from atoll.storage.tape.files import read_tape
from atoll.syncer.options import SyncerOptions
from atoll.tensors.hashing import digest_text
from atoll.tensors.layout import fingerprint
from tests.support.real_runs import FAST, address_of
from tests.support.relay import Relay
from tests.support.tapes import tape_lines
from tests.support.terms import lead
from tests.support.tls import TLS_FOLDER, credentials


def tape_of(tmp_path: Path, kind: type) -> list[Any]:
    return [e.record for e in read_tape(tmp_path / "run" / "tape") if isinstance(e.record, kind)]


@pytest.mark.parametrize(
    "bits",
    [
        0,
        pytest.param(
            1,
            marks=pytest.mark.slow,
        ),
    ],
)
@pytest.mark.slow
def test_two_learners__to_the_finish__end_with_the_same_model(start, tmp_path, bits: int) -> None:
    syncer = start("syncer", settings={**FAST, "steps": 24, "learners": 2, "bits": bits})
    address = address_of(syncer)
    learners = [start("learner", address=address, name=name, width=40) for name in ("a", "b")]
    done = [learner.expect("done") for learner in learners]
    assert [learner.wait() for learner in learners] == [0, 0]
    assert syncer.wait() == 0
    assert done[0]["hash"] == done[1]["hash"]
    assert not any(learner.lines[0]["grpc"] for learner in learners)
    model = load_file(tmp_path / "run" / "model" / "model.safetensors")
    flat = np.concatenate([tensor.reshape(-1) for _, tensor in sorted(model.items())])
    assert done[0]["hash"] == digest_text(flat.tobytes()), "to the last bit: the last updates travel in fp32"
    ends = tape_of(tmp_path, records.SessionEndLine)
    assert {end.session.name for end in ends} == {"a", "b"}
    for end in ends:
        rows = zip(end.merged, end.overwritten, end.lost, strict=True)
        assert all(sum(row) == end.tokens for row in rows)
        assert end.step_ns > 0
    assert sum(sum(end.merged) for end in ends) > 0
    settings = tape_lines(tmp_path / "run", "runline")[0]["settings"]
    assert f'run_id = "{settings["run_id"]}"' in (tmp_path / "run" / "run.toml").read_text()
    assert settings["fragments"] == 4


@pytest.mark.slow
def test_learner__killed_in_mid_run__rejoins_under_its_name(start, tmp_path) -> None:
    syncer = start("syncer", settings={**FAST, "steps": 100_000, "learners": 2})
    address = address_of(syncer)
    a = start("learner", address=address, name="a")
    b = start("learner", address=address, name="b")
    a.expect("step", lambda line: line["n"] == 5)
    agent = psutil.Process(a.lines[0]["agent"])
    a.kill()
    agent.wait(5.0)
    again = start("learner", address=address, name="a", name_wait_s=20.0)
    again.expect("step", lambda line: line["n"] >= 3)
    ask_to_stop(tmp_path / "run")
    assert [again.expect("done")["kind"], b.expect("done")["kind"]] == ["done", "done"]
    assert syncer.wait() == 0
    sessions = [grant.session.generation for grant in tape_of(tmp_path, records.GrantLine) if grant.session.name == "a"]
    assert len(sessions) == 2
    assert sessions[0] < sessions[1]


@pytest.mark.slow
def test_call_that_holds_the_interpreter__for_three_timeouts__is_no_silence(start, tmp_path) -> None:
    syncer = start("syncer", settings={**FAST, "steps": 12, "learners": 1})
    learner = start("learner", address=address_of(syncer), name="a", hold_at=4, hold_s=3.0)
    learner.expect("done")
    assert syncer.wait() == 0
    states = [line.state for line in tape_of(tmp_path, records.MemberLine)]
    assert "away" not in states
    assert len(tape_of(tmp_path, records.GrantLine)) == 1


@pytest.mark.slow
@pytest.mark.alone  # on a busy machine, more uploads are late
def test_links_that_carry_half_of_the_need__what_is_sent_comes_in_time__and_nothing_is_lost(start, tmp_path) -> None:
    """Buffers take megabytes at once. Who sends by that fills them, and then all comes too late, for the whole run."""
    settings = {"interval": 8, "overlap": 2, "fragments": 4, "steps": 240, "learners": 2, "bits": 16}
    syncer = start("syncer", settings=settings)
    where = syncer.expect("listening")
    relays = [Relay(where["port"], bytes_per_s=650_000) for _ in "ab"]
    learners = [
        start("learner", address=f"127.0.0.1:{relay.port}", name=name, width=256, step_s=0.05)
        for name, relay in zip("ab", relays, strict=True)
    ]
    for learner in learners:
        learner.expect("done")
    assert [each.wait() for each in (*learners, syncer)] == [0] * 3
    for relay in relays:
        relay.close()
    merged = sum(len(line.merged) for line in tape_of(tmp_path, records.SlotLine))
    late = [line for line in tape_of(tmp_path, records.OutcomeLine) if line.outcome == "missed"]
    assert len(late) < merged / 5, (len(late), merged)
    assert [sum(end.lost) for end in tape_of(tmp_path, records.SessionEndLine)] == [0, 0]


@pytest.mark.slow
def test_learner__has_a_connection_for_control_and_one_each_way_for_bulk__and_forks_loader_workers(
    start, tmp_path
) -> None:
    syncer = start("syncer", settings={**FAST, "steps": 100_000, "learners": 1})
    where = syncer.expect("listening")
    learner = start("learner", address=f"127.0.0.1:{where['port']}", name="a", workers_at=6)
    assert learner.expect("loaded")["items"] == list(range(8))
    learner.expect("step", lambda line: line["n"] >= 12)
    agent = psutil.Process(learner.lines[0]["agent"])
    ports = [c.raddr.port for c in agent.net_connections("tcp") if c.status == psutil.CONN_ESTABLISHED]
    assert ports == [where["port"]] * 3
    assert not psutil.Process(learner.popen.pid).net_connections("tcp")


# ---------------------------------------------------------------- refusals; these join from the test process


def small_model() -> tuple[torch.nn.Module, torch.optim.Optimizer]:
    model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 8))
    return model, torch.optim.SGD(model.parameters(), lr=0.1)


def test_refusals(start, tmp_path, monkeypatch) -> None:
    syncer = start("syncer", credentials("right"), settings={**FAST, "steps": 1000, "learners": 2, "start_wait_ns": 0})
    address = address_of(syncer)
    model, optimizer = small_model()
    monkeypatch.setenv("ATOLL_CREDENTIALS", str(TLS_FOLDER / "wrong"))
    with pytest.raises(JoinError, match="token"):
        atoll.join(model, optimizer, address=address, name="a", timeout_s=30.0)
    monkeypatch.setenv("ATOLL_CREDENTIALS", str(TLS_FOLDER / "right"))
    tensors = specs_of(model)
    stranger = Setup(address, "", "old", fingerprint(tensors), tensors, protocol=99)
    with pytest.raises(JoinError, match="protocol 99"):
        connect(stranger, time.monotonic() + 30.0, 30.0, Timers(), check_single_process, no_other_ranks)
    with pytest.raises(JoinError, match="asks for run 'other'"):
        atoll.join(
            model, optimizer, address=address, name="a", timeout_s=30.0, options=atoll.JoinOptions(run_id="other")
        )
    with atoll.join(model, optimizer, address=address, name="a", timeout_s=30.0) as learner:
        assert learner.plan.sites == 2
        with pytest.raises(JoinError, match="in use"):
            atoll.join(*small_model(), address=address, name="a", timeout_s=30.0)
        other = torch.nn.Sequential(torch.nn.Linear(8, 9), torch.nn.Linear(9, 8))
        with pytest.raises(JoinError, match=r"tensor .* of the run"):
            atoll.join(other, torch.optim.SGD(other.parameters()), address=address, name="b", timeout_s=30.0)
        assert learner.step(3, torch.tensor(1.0))
        assert learner.step(3, 1.0, skipped=True)
        assert learner.steps == 1
        with pytest.raises(ConfigError, match="tokens=-1"):
            learner.step(-1)
    with pytest.raises(FinishedError):
        learner.step(3)
    assert learner._rank.client.goodbye is not None, "the agent has ended in order"


def test_join__with_nobody_there__names_the_address(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("atoll.learner.process.connection.REPORT_WAIT_AFTER_S", 0.0)
    began = time.monotonic()
    with pytest.raises(JoinError, match=r"no syncer answers at 127\.0\.0\.1:9\. "):
        atoll.join(*small_model(), address="127.0.0.1:9", name="a", timeout_s=1.5)
    assert time.monotonic() - began < 15.0
    told, *later = [message for message in caplog.messages if "yet" in message]
    assert len(later) <= 1, "each reason is logged once"
    assert all("TCP: cannot connect" in message for message in later)
    assert re.fullmatch(r"not in the run at 127\.0\.0\.1:9 yet, trying for another [12] s\..*", told), told


def test_join__checks_the_optimizer(monkeypatch) -> None:
    monkeypatch.setenv("ATOLL_JOIN", "127.0.0.1:9")
    model, _ = small_model()
    with pytest.raises(ConfigError, match="holds none of the model's parameters"):
        atoll.join(model, torch.optim.SGD(small_model()[0].parameters()))
    foreign = torch.optim.SGD([*model.parameters(), torch.nn.Parameter(torch.zeros(3))])
    with pytest.raises(ConfigError, match="not a parameter of the model"):
        atoll.join(model, foreign)
    optimizer = torch.optim.SGD(model.parameters())
    model[0].bias.requires_grad_(False)
    check_optimizers(model, [optimizer])  # frozen parameters may be there: PEFT's examples do that


def test_serve__where_it_cannot__says_so(start, tmp_path) -> None:
    syncer = start("syncer", settings={**FAST, "steps": 10})
    port = syncer.expect("listening")["port"]
    settings = {**FAST, "steps": 10}
    with pytest.raises(RunError, match=f"port {port} "):
        asyncio.run(lead(SyncerOptions(run_dir=tmp_path / "x", settings=settings, port=port)))
    with pytest.raises(RunError, match="holds run"):
        asyncio.run(lead(SyncerOptions(run_dir=tmp_path / "run", settings=settings, port=0)))
    with pytest.raises(ConfigError, match="needs a token"):
        asyncio.run(lead(SyncerOptions(run_dir=tmp_path / "y", settings=settings, host="0.0.0.0")))
    with pytest.raises(ConfigError, match="interval"):
        asyncio.run(lead(SyncerOptions(run_dir=tmp_path / "z", settings={"steps": 10})))
    assert not (tmp_path / "x").exists()
    assert not (tmp_path / "y").exists()


@pytest.mark.parametrize(
    ("modules", "absent"),
    [
        ("atoll.agent.main, atoll.agent.driver, atoll.syncer.driver, simulator.world", "torch"),
        ("atoll.agent.driver, atoll.cli.syncer", "ml_dtypes"),
        ("atoll.learner.exchange.driver", "grpc"),
    ],
)
@pytest.mark.slow
def test_imports__stay_out_of(modules: str, absent: str) -> None:
    code = f"import sys, {modules}; sys.exit({absent!r} in sys.modules)"
    env = {**os.environ, "PYTHONPATH": str(Path(atoll.__file__).parent.parent)}
    assert subprocess.run([sys.executable, "-c", code], env=env, check=False).returncode == 0


def test_join__names_what_stays_local(caplog: pytest.LogCaptureFixture) -> None:
    from atoll.learner.pytorch.checks.arguments import warn_of_local_state
    from atoll.learner.pytorch.names import specs_of

    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2))
    model[0].bias.requires_grad_(False)
    warn_of_local_state(model, specs_of(model, "local"))
    [record] = caplog.records
    assert "frozen or local tensors (4) stay with each learner" in record.getMessage()
    assert "(0.bias, ...)" in record.getMessage()
    caplog.clear()
    model[0].bias.requires_grad_(True)
    warn_of_local_state(model, specs_of(model))
    assert not caplog.records
