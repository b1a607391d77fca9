"""Times the syncer's work on the bytes of a model: the codec, transfers, merges and checkpoints."""

import os
import socket
import ssl
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import numpy as np
from threadpoolctl import threadpool_limits

from atoll.common.host.allocator import tune_allocator
from atoll.protocol.channel import LOOPBACK, MIB
from atoll.storage.checkpoints.files import Tensors, write_tensors
from atoll.syncer.serving.credentials import new_certificate
from atoll.tensors.bits import PLAIN
from benchmarks.common import ROOT
from benchmarks.speed import merge
from benchmarks.speed.rehearsal import stand_ins
from benchmarks.table.rows import Row

OLD_COMMIT = "7f5c33ad"
"""Version 0.11."""
OLD_PACKAGE = ROOT / "build" / OLD_COMMIT
KEEP_FREED_MEMORY = {"MALLOC_MMAP_THRESHOLD_": str(32 * MIB), "MALLOC_TRIM_THRESHOLD_": str(256 * MIB)}
"""Like `tune_allocator`, whose module differs between the versions."""
CONTRIBUTIONS = 8
TLS_BYTES = 1024 * MIB


def _install_old_version() -> None:
    if not OLD_PACKAGE.exists():
        pip = sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--target", OLD_PACKAGE
        subprocess.run([*pip, f"git+file://{ROOT}@{OLD_COMMIT}"], check=True)


def _codec_ns(package: Path, values: int) -> list[float]:
    command = sys.executable, "-P", Path(__file__).parent / "scripts/codec.py", str(values)
    environ = os.environ | KEEP_FREED_MEMORY | {"PYTHONPATH": str(package)}
    return list(map(float, subprocess.check_output(command, env=environ).split()))


def codec() -> Iterator[Row]:
    _install_old_version()
    for title, values in (("65K", 2**16), ("17M", 2**24)):
        runs = [[_codec_ns(package, values) for package in (ROOT / "src", OLD_PACKAGE)] for _ in range(3)]
        ours, old = np.median(runs, axis=0)
        for job, ours_ns, old_ns in zip(("Encode", "Decode and check"), ours, old, strict=True):
            yield Row(f"{job} a value in four bits, of {title}", "ns", ours_ns, "Atoll 0.11", old_ns)


def _tls_ns_per_byte() -> float:
    """Return the CPU time of both ends of a TLS connection on the loopback."""
    tls = new_certificate()
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    with tempfile.NamedTemporaryFile(buffering=0) as file:
        file.write(tls.certificate + tls.key)
        server.load_cert_chain(file.name)
    client = ssl.create_default_context(cadata=tls.certificate.decode())
    client.check_hostname = False
    client.verify_flags = ssl.VERIFY_DEFAULT

    def receive(listener: socket.socket) -> None:
        buffer = bytearray(MIB)
        with server.wrap_socket(listener.accept()[0], server_side=True) as connection:
            connection.sendall(b".")
            while connection.recv_into(buffer):
                pass

    with socket.create_server((LOOPBACK, 0)) as listener, ThreadPoolExecutor(1) as thread:
        received = thread.submit(receive, listener)
        began_ns = time.process_time_ns()
        with client.wrap_socket(socket.create_connection(listener.getsockname())) as connection:
            connection.recv(1)
            piece = bytes(MIB)
            for _ in range(TLS_BYTES // MIB):
                connection.sendall(piece)
        received.result()
    return (time.process_time_ns() - began_ns) / TLS_BYTES


def transfers() -> Iterator[Row]:
    tls_ns = 4 * _tls_ns_per_byte()
    for title, values in (("4M", 4_000_000), ("48M", 48_000_000)):
        measured = stand_ins.measure(PLAIN, values, duration_s=10)
        cpu_ns = measured.agent_ns + measured.syncer_ns
        yield Row(f"Upload, average and download a value in bf16, of {title}", "ns", cpu_ns, "plain TLS", tls_ns)


def _multiply_add_ns() -> float:
    matrix = np.ones((2048, 2048), np.float32)
    return merge.cpu_ns(partial(np.matmul, matrix, matrix.copy())) / len(matrix) ** 3


def _multiply_adds(shape: tuple[int, ...]) -> float:
    """Count those of a Gram matrix, its Cholesky factorization, and the two triangular solves."""
    rows, length = sorted(shape)
    return rows**2 * length / 2 + rows**3 / 6 + rows**2 * length


def merges() -> Iterator[Row]:
    tune_allocator()  # These two settings are those of the syncer.
    threadpool_limits(1, "blas")
    for title, width in (("0.9M", 256), ("55M", 2048)):
        specs = merge.layer(width)
        cpu_ns = {}
        for rule in ("orthogonalize", "average"):
            bench = merge.Bench(specs, 1, rule)
            payloads = bench.payloads(CONTRIBUTIONS)
            cpu_ns[rule] = merge.cpu_ns(partial(bench.merge, bench.check(payloads), width)) / bench.values
        blas_ns = _multiply_add_ns() * sum(_multiply_adds(spec.shape) for spec in specs) / bench.values
        yield Row(f"Merge a value with orthogonalization, of {title}", "ns", cpu_ns["orthogonalize"], "BLAS", blas_ns)
        # A merge reads the contributions, the weights and the momentum, and writes these two and the update.
        source = np.ones(bench.values * (2 * CONTRIBUTIONS + 8 + 10) // 2, np.uint8)
        copy_ns = merge.cpu_ns(partial(np.copyto, source.copy(), source)) / bench.values
        yield Row(f"Merge a value by averaging, of {title}", "ns", cpu_ns["average"], "a copy in memory", copy_ns)


def _write_plainly(path: Path, tensors: Tensors) -> None:
    with path.open("wb") as file:
        file.write(tensors.theta.data)
        file.write(tensors.momentum.data)
        file.flush()
        os.fsync(file.fileno())


def checkpoints() -> Iterator[Row]:
    for title, values in (("1M", 10**6), ("50M", 50 * 10**6)):
        tensors = Tensors(*np.random.default_rng(0).random((2, values), dtype=np.float32))
        times_ms: dict[object, list[float]] = {write_tensors: [], _write_plainly: []}
        for write in [write_tensors, _write_plainly] * 3:
            with tempfile.TemporaryDirectory() as folder:
                began_s = time.perf_counter()
                write(Path(folder, "file"), tensors)
                times_ms[write].append(1e3 * (time.perf_counter() - began_s))
        ours_ms, plain_ms = map(statistics.median, times_ms.values())
        yield Row(f"Write a checkpoint's file of {title} parameters", "ms", ours_ms, "a plain write and sync", plain_ms)
