"""How fast a fragment goes from a learner's shared memory to the syncer, beside a bare gRPC stream of 2 MiB chunks.

    python -m benchmarks.speed.transport
    python -m benchmarks.speed.transport --megabytes 64 --pairs 10
    ATOLL_CREDENTIALS=credentials python -m benchmarks.speed.transport      # also the same with TLS

On the loopback of one machine, in alternating pairs. Ours ends when the syncer has compared the digests of all ranges
and knows the norms.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import multiprocessing as mp
import os
import resource
import time
from typing import Any

import grpc

from atoll.agent.buffers import Buffers
from atoll.agent.machine.events import StartUpload
from atoll.agent.uploads import Uploads
from atoll.common.allocator import tune_allocator
from atoll.common.thread_pool import ThreadPool, default_threads
from atoll.network.endpoint import Endpoint, open_port
from atoll.network.pool import ConnectionPool
from atoll.protocol.bulk_messages import OpenTransfer
from atoll.protocol.channel import BULK_OPTIONS, CHUNK_BYTES_MAX, SERVER_OPTIONS
from atoll.protocol.codec import encode
from atoll.protocol.messages import ContributionId, SessionId
from atoll.protocol.shared_memory import SharedMemory, create_file, make_plan
from atoll.protocol.ticket import Access
from atoll.protocol.tls import Tls, load_tls
from atoll.syncer.shard.arrivals import Arrival
from atoll.syncer.shard.bulk_service import BulkService
from atoll.tensors import kernels
from atoll.tensors.layout import TensorSpec, make_layout
from atoll.tensors.ranges import grids
from benchmarks.common import circumstances, median_interval, write

GOALS = {"checked": 0.65}
"""Of the rate of the bare stream."""
SESSION = SessionId("bench", 1)
BARE = "bench.Bare"


def cpu_s() -> float:
    """Of this process so far."""
    used = resource.getrusage(resource.RUSAGE_SELF)
    return used.ru_utime + used.ru_stime


def layout_of(megabytes: int) -> Any:
    """One fragment of matrices in bf16."""
    return make_layout([TensorSpec(f"t{i:03}", (1024, 1024), "float32") for i in range(megabytes // 2)], 1)


async def serve(megabytes: int, uploads: int, pipe: Any) -> None:
    """A shard that accepts this many uploads, and the bare stream."""

    async def sink(_: Any, context: Any) -> bytes:
        while await context.read() is not grpc.aio.EOF:
            pass
        return b""

    [grid] = grids(layout_of(megabytes).fragments, "bf16")
    service = BulkService(
        "r", ThreadPool(default_threads()), lambda arrival, looked: service.discard(arrival.id), lambda _: None
    )
    service.sessions.opened(SESSION)
    for seq in range(1, uploads + 1):
        service.accept(Arrival(ContributionId(SESSION, 0, seq), None, grid, "bf16"))
    server = grpc.aio.server(options=BULK_OPTIONS + SERVER_OPTIONS)
    bare = grpc.method_handlers_generic_handler(BARE, {"Sink": grpc.stream_unary_rpc_method_handler(sink)})
    server.add_generic_rpc_handlers((service.handlers(), bare))
    ports = [open_port(server, "127.0.0.1", 0, tls) for tls in dict.fromkeys((Tls(), load_tls(listens=True)))]
    await server.start()
    pipe.send(ports)
    while await asyncio.to_thread(pipe.recv) == "cpu":
        pipe.send(cpu_s())


def server_process(megabytes: int, uploads: int, pipe: Any) -> None:
    tune_allocator()
    kernels.missing()
    asyncio.run(serve(megabytes, uploads, pipe))


async def bare(channel: grpc.aio.Channel, data: memoryview) -> float:
    """Seconds."""
    started = time.perf_counter()
    call = channel.stream_unary(f"/{BARE}/Sink")()
    for start in range(0, len(data), CHUNK_BYTES_MAX):
        await call.write(bytes(data[start : start + CHUNK_BYTES_MAX]))
    await call.done_writing()
    await call
    return time.perf_counter() - started


async def measure(ports: list[int], megabytes: int, pairs: int, pipe: Any) -> dict[str, Any]:
    layout = layout_of(megabytes)
    sizes = layout.payload_sizes("bf16")
    memory = SharedMemory(create_file())
    memory.reserve(make_plan(sizes, sizes, 1))
    memory.upload(0)[:] = os.urandom(1 << 20) * megabytes
    own = grids(layout.fragments, "bf16")
    ways = {}
    for name, port, tls in zip(("checked", "tls"), ports, (Tls(), load_tls()), strict=False):
        ways[name] = Uploads(ConnectionPool(), Buffers(memory), own, own, lambda event: None)
        ways[name].pool.set_endpoint(Endpoint(Access(f"127.0.0.1:{port}", "", tls)), encode(OpenTransfer("r", SESSION)))
    channel = grpc.aio.insecure_channel(f"127.0.0.1:{ports[0]}", options=BULK_OPTIONS)
    kinds = ["bare", *ways]
    rows, data, used, seqs = [], memory.upload(0), dict.fromkeys(kinds, 0.0), itertools.count(1)

    def costs() -> float:
        pipe.send("cpu")
        return float(pipe.recv()) + cpu_s()

    for pair in range(pairs + 2):
        row = {}
        for kind in kinds if pair % 2 else reversed(kinds):
            before = costs()
            if kind == "bare":
                row["bare"] = await bare(channel, data)
            else:
                started = time.perf_counter()
                ended = await ways[kind].upload(StartUpload(0, next(seqs), sizes[0], False))
                assert ended.result == "ok", ended
                row[kind] = time.perf_counter() - started
            if pair >= 2:
                used[kind] += costs() - before
        if pair >= 2:
            rows.append(row)
    gigabytes = pairs * sizes[0] / 1e9
    ratios = {name: median_interval([row["bare"] / row[name] for row in rows]) for name in ways}
    return {
        "bare_mb_per_s": round(median_interval([sizes[0] / row["bare"] / 1e6 for row in rows])[0]),
        "over_bare": {
            name: {"median": round(m, 3), "low95": round(a, 3), "high95": round(b, 3)}
            for name, (m, a, b) in ratios.items()
        },
        "cpu_s_per_gb": {name: round(spent / gigabytes, 2) for name, spent in used.items()},
        "goals": {f"{name} >= {goal}": ratios[name][0] >= goal for name, goal in GOALS.items()},
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--megabytes", type=int, default=64)
    parser.add_argument("--pairs", type=int, default=10)
    args = parser.parse_args()
    tune_allocator()
    context = mp.get_context("spawn")
    ours, theirs = context.Pipe()
    child = context.Process(target=server_process, args=(args.megabytes, 2 * (args.pairs + 2), theirs), daemon=True)
    child.start()
    figures = asyncio.run(measure(ours.recv(), args.megabytes, args.pairs, ours))
    ours.send("end")
    child.join(10)
    write("transport", {**circumstances(), "megabytes": args.megabytes, "pairs": args.pairs, **figures})


if __name__ == "__main__":
    main()
