"""A learner sends extreme values to a real syncer, in every kind of call, while an honest one trains."""

from __future__ import annotations

import contextlib
import itertools
import queue
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc
import msgspec
import pytest
from blake3 import blake3
from hypothesis import given, settings
from hypothesis import strategies as st

from atoll.protocol import bulk_messages as bulk
from atoll.protocol import codec
from atoll.protocol.config import Length
from atoll.protocol.messages import (
    Announce,
    Heartbeat,
    Hello,
    Merged,
    Refuse,
    SessionId,
    UpdateReady,
    Version,
    Welcome,
)
from atoll.protocol.validation import WireError
from atoll.protocol.versions import PROTOCOL_VERSION
from atoll.storage.directory import operator_requests
from atoll.syncer.machine.syncer import Syncer
from atoll.syncer.options import SyncerOptions
from atoll.syncer.persistence.bootstrap import Bootstrap, Opened, run_line
from atoll.tensors.layout import TensorSpec
from tests.support.processes.child import Start
from tests.support.row_requests import rows_request
from tests.support.tapes import summarise_run, tape_lines
from tests.support.wire import lies
from tests.support.wire.lies import TOKENS, Lie

PATIENCE_S = 0.1
"""Seconds after which the liar hangs up. Many lies make the syncer wait for something that never comes."""
NOTHING_YET = UpdateReady(0, Version(1, 0), 0, 0, "", Merged())


class Liar:
    """Makes each call once per session, with plausible values except for its lies."""

    def __init__(self, channel: grpc.Channel) -> None:
        self._channel = channel
        self._names = (f"liar{number}" for number in itertools.count())
        observe = channel.unary_unary("/atoll.Control/Observe")
        self._run = bulk.OBSERVED.read(observe(codec.encode(bulk.ObserveQuery(PROTOCOL_VERSION))))

    def all_lies(self) -> list[Lie]:
        """Return the lies about every message. Of the model's tensors, the first stands for all."""
        hello = self._hello()
        messages = [replace(hello, tensors=hello.tensors[:1]), *self._control(0, NOTHING_YET)]
        messages += [*self._transfer(SessionId(hello.name, 1), NOTHING_YET), *self._queries().values()]
        return [lie for message in messages for lie in lies.lies_about(message)]

    def _hello(self) -> Hello:
        run = self._run
        return Hello(PROTOCOL_VERSION, run.run_id, next(self._names), 0, run.fingerprint, run.tensors, site="lab")

    def _control(self, slot: int, ready: UpdateReady) -> list[Any]:
        counted = lies.counters(1, 1)
        announce = Announce(1, 0, slot + 2, ready.version, 1, 1, TOKENS, counted, ready.size_bytes)
        return [lies.report(counted), Heartbeat(1, False), rows_request(1, 100, 1, 1), announce, lies.leave(counted)]

    def _transfer(self, session: SessionId, ready: UpdateReady) -> list[Any]:
        data = bytes(ready.size_bytes)
        upload = bulk.UploadPiece(0, 1, chunk=bulk.Chunk(memoryview(data)), seal=blake3(data).digest(length=16))
        download = bulk.DownloadPiece(0, ready.version, ready.size_bytes)
        return [bulk.OpenTransfer(self._run.run_id, session), bulk.Request(upload), bulk.Request(None, download)]

    def _queries(self) -> dict[str, Any]:
        return {
            "/atoll.Control/Observe": bulk.ObserveQuery(PROTOCOL_VERSION),
            "/atoll.Control/Watch": bulk.WatchQuery(PROTOCOL_VERSION, self._run.run_id),
            "/atoll.Bulk/Fetch": bulk.FetchQuery(self._run.run_id, ("",)),
        }

    def attack(self, told: Sequence[Lie]) -> None:
        """Go through one session, and make the observers' calls that the lies are about."""
        outbox: queue.Queue[Any] = queue.Queue()
        envelopes = (self._envelope(message, told) for message in iter(outbox.get, None))
        answers = self._answers(self._channel.stream_stream("/atoll.Control/Session")(envelopes, timeout=60))
        hello = self._hello()
        outbox.put(hello)
        if isinstance(welcome := next(answers), Welcome):
            ready = next(each for each in answers if isinstance(each, UpdateReady))
            *work, leave = self._control(welcome.slot, ready)
            for message in work:
                outbox.put(message)
            transfer = self._transfer(SessionId(hello.name, welcome.generation), ready)
            self._call("/atoll.Bulk/Transfer", transfer, told)
            self._call("/atoll.Bulk/Measure", transfer[1:], told)
            outbox.put(leave)
        else:
            assert isinstance(welcome, Refuse)
        outbox.put(None)
        list(answers)
        for method, query in self._queries().items():
            if any(lie.kind == type(query).__name__ for lie in told):
                self._call(method, [query], told)

    def _envelope(self, message: Any, told: Sequence[Lie]) -> bytes:
        return codec.encode({"messages": [(type(message).__name__, msgspec.Raw(lies.encode(message, told)))]})

    def _answers(self, envelopes: Iterator[bytes]) -> Iterator[Any]:
        return (codec.FROM_SYNCER.shape(kind).decode(body) for each in envelopes for kind, body in codec.unseal(each))

    def _call(self, method: str, messages: list[Any], told: Sequence[Lie]) -> None:
        requests = (lies.encode(message, told) for message in messages)
        try:
            list(self._channel.stream_stream(method)(requests, timeout=PATIENCE_S))
        except grpc.RpcError as error:
            if error.code() == grpc.StatusCode.UNKNOWN:
                pytest.fail(f"{told} raised an exception in the syncer: {error.details()}")


@contextlib.contextmanager
def attacked_run(start: Start, run: Path) -> Iterator[Liar]:
    """Yield a liar beside an honest learner. Then stop the run, and check that it ends as if nothing had happened."""
    syncer = start("syncer", settings={"steps": 10**6, "fragments": 1, "interval": 2})
    address = f"127.0.0.1:{syncer.expect('listening')['port']}"
    honest = start("learner", address=address, name="honest", step_s=0.02)
    generation = honest.expect("step", lambda line: line["n"] > 4)["generation"]
    with grpc.insecure_channel(address) as channel:
        yield Liar(channel)
    operator_requests.ask_to_stop(run)
    honest.expect("done")
    assert honest.lines[-2]["generation"] == generation, "the honest learner lost its session"
    assert (syncer.wait(), syncer.errors) == (0, "")
    merged = {each["id"][0][0] for line in tape_lines(run, "slotline") for each in line["merged"]}
    assert merged > {"honest"}, "no lie got as far as a merge"
    summarise_run(run)


@pytest.mark.slow
def test_any_lies__leave_the_run_unharmed(start: Start, tmp_path: Path) -> None:
    with attacked_run(start, tmp_path / "run") as liar:

        @settings(max_examples=30, database=None)
        @given(st.lists(st.sampled_from(liar.all_lies()), max_size=3))
        def attack(told: list[Lie]) -> None:
            liar.attack(told)

        attack()


@pytest.mark.slow
def test_each_lie__leaves_the_run_unharmed(start: Start, tmp_path: Path) -> None:
    with attacked_run(start, tmp_path / "run") as liar:
        for lie in liar.all_lies():
            liar.attack([lie])


@pytest.mark.parametrize("shards", [1, 2])
def test_first_learner__is_refused_or_opens_a_run_that_can_begin(tmp_path: Path, shards: int) -> None:
    hello = Hello(PROTOCOL_VERSION, "", "a", 0, "", (TensorSpec("w", (4, 4), "float32"),), length=Length(steps=24))
    bootstrap = Bootstrap(SyncerOptions(run_dir=tmp_path, settings={"interval": 24, "shards": shards}))
    bootstrap.open_directory()
    for lie in lies.lies_about(hello):
        with contextlib.suppress(WireError):
            opened = bootstrap.open_run(codec.FROM_LEARNER.read("Hello", lies.encode(hello, [lie])))
            if isinstance(opened, Opened):
                assert sum(opened.layout.fragment_sizes) < 2**40, f"no disk holds the model of {lie}"
                run_line(opened.config, bootstrap.plan, opened.layout)
                Syncer(opened.config, bootstrap.plan, opened.layout, shards=shards)
