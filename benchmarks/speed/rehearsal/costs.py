"""Measures the CPU costs from which the rehearsal predicts, and stores them in costs.json.

    python -m benchmarks.speed.rehearsal.costs

The stored costs stay frozen, so that a real run can test the predictions (`benchmarks.speed.billion`).
"""

from __future__ import annotations

import argparse
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, cast

import msgspec
import psutil
import torch
from threadpoolctl import threadpool_limits
from websockets.sync.client import connect

from atoll.common.host.allocator import tune_allocator
from atoll.method.bands import estimate_band_cost
from atoll.network.tunnel import FRAME_BYTES, in_background
from atoll.protocol.channel import LOOPBACK, MIB, websocket_port
from atoll.storage.checkpoints.files import Tensors, write_tensors
from atoll.syncer.serving.entrance import Entrance, Framing
from atoll.syncer.serving.relay import Relay
from atoll.syncer.serving.router import Router
from atoll.syncer.workers import supervisor
from atoll.tensors.bits import PLAIN
from atoll.tensors.layout import make_layout
from atoll.testing.ports import free_port
from benchmarks.common import circumstances
from benchmarks.speed import merge
from benchmarks.speed.rehearsal import stand_ins

FILE = Path(__file__).with_name("costs.json")
REAL_RUN_FACTOR = 1.5
"""A real run is this much slower than its separately measured parts. `benchmarks.speed.billion` checks that."""
REPEATS = 3
WIDTH = 2048
RELAYED_FRAMES = 2048
FRAMES_IN_FLIGHT = 8
"""Few enough frames to fit into the sockets' buffers, so that sending never blocks."""


@dataclass(frozen=True)
class TransferCosts:
    """CPU time for uploading one parameter and downloading it again, in nanoseconds."""

    agent_ns: float
    """All threads of the agent."""
    agent_serial_ns: float
    """The agent's busiest thread."""
    shard_ns: float
    """All threads of the shard, including the checks, but without the merge."""
    shard_serial_ns: float
    """The shard's event loop."""


@dataclass(frozen=True)
class Costs:
    """CPU times in nanoseconds."""

    plain: TransferCosts
    quantized: TransferCosts
    """The costs at four bits."""
    relay_ns: float
    """Time per byte that a worker relays between the public port and its gRPC server."""
    websocket_ns: float
    """Time per relayed byte that travels inside WebSocket."""
    merge_ns: float
    """Time per parameter of a merge, without its contributions and its orthogonalization."""
    contribution_ns: float
    """Time per parameter of each contribution to a merge."""
    encode_ns: float
    """Time per parameter of quantizing an update, which happens once per merge."""
    work_ns: float
    """Time per unit of `estimate_band_cost`."""
    file_ns: float
    """Time per byte that is hashed and written to a checkpoint."""
    start_ns: float
    """Time to start one process, with Python and its imports."""
    measured_on: str

    def transfer(self, bits: int) -> TransferCosts:
        return self.plain if bits == PLAIN else self.quantized

    def merge_per_value_ns(self, contributions: int, bits: int) -> float:
        """Return the time of a merge without its orthogonalization."""
        return self.merge_ns + contributions * self.contribution_ns + (0 if bits == PLAIN else self.encode_ns)

    def scaled(self, factor: float) -> Costs:
        """Return the costs on cores that are slower by this factor."""

        def scale(costs: Any) -> Any:
            times = {name: factor * value for name, value in vars(costs).items() if name.endswith("_ns")}
            return replace(costs, **times)

        return replace(cast(Costs, scale(self)), plain=scale(self.plain), quantized=scale(self.quantized))


def frozen_costs() -> Costs:
    return msgspec.json.decode(FILE.read_bytes(), type=Costs)


def calibrated_costs() -> Costs:
    """Return the costs in a real run. The factor leaves out `work_ns`, which is nearly all BLAS."""
    costs = frozen_costs()
    return replace(costs.scaled(REAL_RUN_FACTOR), work_ns=costs.work_ns)


def _merge_ns(rule: str, contributions: int, bits: int = PLAIN) -> float:
    """Return the CPU time per parameter of merging a layer, with whole matrices."""
    bench = merge.Bench(merge.layer(WIDTH), 1, rule)
    sent = bench.check(bench.payloads(contributions))
    return merge.cpu_ns(partial(bench.merge, sent, WIDTH, bits)) / bench.values


def _transfer_costs(bits: int) -> TransferCosts:
    """Time real agents with a real syncer. Its merges and its relay have their own costs, and are left out."""
    measured = stand_ins.measure(bits, values=48_000_000, duration_s=20.0)
    merge_share_ns = _merge_ns("average", stand_ins.SITES, bits) / stand_ins.SITES
    return TransferCosts(
        agent_ns=round(measured.agent_ns, 1),
        agent_serial_ns=round(measured.agent_serial_ns, 1),
        shard_ns=round(measured.syncer_ns - measured.relay_ns - merge_share_ns, 1),
        shard_serial_ns=round(measured.syncer_loop_ns, 1),
    )


def _file_ns() -> float:
    values = torch.randn(50_000_000).numpy()
    with tempfile.TemporaryDirectory() as folder:
        paths = (Path(folder, str(number)) for number in range(REPEATS))
        return merge.cpu_ns(lambda: write_tensors(next(paths), Tensors(values)), REPEATS) / int(values.nbytes)


def _start_ns() -> float:
    before = psutil.Process().cpu_times()
    for _ in range(REPEATS):
        subprocess.run([sys.executable, "-c", f"import {supervisor.MAIN}"], check=True)
    after = psutil.Process().cpu_times()
    spent_s = after.children_user + after.children_system - before.children_user - before.children_system
    return float(1e9 * spent_s / REPEATS)


async def _thread_time_ns() -> int:
    return time.thread_time_ns()


def _echo(listener: socket.socket) -> None:
    connection, _ = listener.accept()
    with connection:
        while data := connection.recv(MIB):
            connection.sendall(data)


def _exchange(send: Callable[[bytes], object], receive: Callable[[], bytes | str]) -> None:
    """Send RELAYED_FRAMES to an echo server, and receive them again."""
    send(b".")  # The gateway accepts little from a connection that has had no answer.
    receive()
    frame = bytes(FRAME_BYTES)
    for _ in range(RELAYED_FRAMES // FRAMES_IN_FLIGHT):
        for _ in range(FRAMES_IN_FLIGHT):
            send(frame)
        missing_bytes = FRAMES_IN_FLIGHT * FRAME_BYTES
        while missing_bytes:
            missing_bytes -= len(receive())


def _relay_ns(framing: Framing) -> float:
    """Return the CPU time of a real router and entrance per byte, averaged over both directions."""
    with (
        socket.create_server((LOOPBACK, 0)) as listener,
        closing(Router(LOOPBACK, free_port(), websocket=True)) as router,
        closing(Entrance(router.handover_to(None).fds, listener.getsockname()[1], Relay())),
        ThreadPoolExecutor(1) as server,
    ):
        router.start()
        server.submit(_echo, listener)
        began_ns = in_background(_thread_time_ns()).result()
        if framing is Framing.PLAIN:
            with socket.create_connection((LOOPBACK, router.port)) as client:
                _exchange(client.sendall, partial(client.recv, MIB))
        else:
            with connect(f"ws://{LOOPBACK}:{websocket_port(router.port)}", proxy=None) as websocket:
                _exchange(websocket.send, websocket.recv)
        spent_ns = in_background(_thread_time_ns()).result() - began_ns
    return spent_ns / (2 * RELAYED_FRAMES * FRAME_BYTES)


def measure_costs() -> Costs:
    """Time real transfers, relays, merges and files on this machine."""
    tune_allocator()  # These two settings are those of the syncer.
    threadpool_limits(1, "blas")
    one_ns = _merge_ns("rda", 1)
    contribution_ns = (_merge_ns("rda", 8) - one_ns) / 7
    layer = make_layout(merge.layer(WIDTH), 1)
    bands_ns = (_merge_ns("orthogonalize", 1) - one_ns) * layer.size
    return Costs(
        plain=_transfer_costs(PLAIN),
        quantized=_transfer_costs(4),
        relay_ns=round(median(_relay_ns(Framing.PLAIN) for _ in range(REPEATS)), 2),
        websocket_ns=round(median(_relay_ns(Framing.WEBSOCKET) for _ in range(REPEATS)), 2),
        merge_ns=round(one_ns - contribution_ns, 1),
        contribution_ns=round(contribution_ns, 2),
        encode_ns=round(_merge_ns("rda", 1, bits=4) - one_ns, 1),
        work_ns=round(bands_ns / estimate_band_cost(layer, WIDTH).per_merge, 2),
        file_ns=round(_file_ns(), 2),
        start_ns=round(_start_ns(), -7),
        measured_on="commit {commit}, {cores} cores of {processor}".format_map(circumstances()),
    )


def main() -> None:
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    torch.set_num_threads(1)
    text = msgspec.json.format(msgspec.json.encode(measure_costs())).decode()
    FILE.write_text(f"{text}\n")
    print(text)


if __name__ == "__main__":
    main()
