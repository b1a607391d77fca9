"""Checks this machine, whole runs on it, and its link to a run."""

import asyncio
import os
import platform
import shutil
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from importlib.metadata import distributions
from pathlib import Path

from atoll.common.host.cores import usable_cores
from atoll.common.host.memory_limits import GIB, free_memory, gib
from atoll.common.units import format_quantity
from atoll.common.version import __version__
from atoll.doctor.trial_runs import available_modes, trial_run
from atoll.errors import EXIT_NO_GPU, AtollError, is_installed
from atoll.launcher.environment import NO_PREALLOCATION, THREADS, gpus_of
from atoll.monitor.remote.remote_model import NetworkReader, layout_of
from atoll.network.speed_test import measure_speed
from atoll.policy.link_fit import LinkFit
from atoll.protocol.bulk_messages import Observed
from atoll.protocol.channel import SYNCER_ADDRESS
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import LinkSpeed
from atoll.protocol.site_link.shared_memory import plan_of
from atoll.protocol.ticket import JOIN, access_to
from atoll.tensors.bits import PLAIN

SHARED_MEMORY = Path("/dev/shm")
SHARED_MEMORY_MIN_BYTES = GIB // 4
DISK_MIN_BYTES = GIB
FRAMEWORKS = {"PyTorch": "torch", "JAX": "jax"}
LIBRARIES = ("transformers", "accelerate", "trl", "peft", "deepspeed", "bitsandbytes", "lightning")
SELF_CHECK_TIMEOUT_S = 300


@dataclass(frozen=True, slots=True)
class Check:
    """Result of one check."""

    topic: str
    text: str
    """Finding, and the remedy if it is a problem."""
    ok: bool = True


def machine_checks(*, thorough: bool = False) -> Iterator[Check]:
    """Check what a learner needs from its machine. A thorough check copies a large model on every device."""
    yield Check("Atoll", f"version {__version__}, Python {platform.python_version()}, {platform.platform()}")
    installed = [topic for topic, package in FRAMEWORKS.items() if is_installed(package)]
    if not installed:
        yield Check("install", "neither PyTorch nor JAX is installed, so this machine can be a syncer, but no learner")
    with ThreadPoolExecutor() as pool:
        yield from pool.map(partial(_check_framework, thorough=thorough), installed)
    yield from _resource_checks()


def _resource_checks() -> Iterator[Check]:
    """Check cores, memory, shared memory and disk."""
    cores = usable_cores()
    threads = os.environ.get(THREADS, "")
    if threads.isdecimal() and int(threads) > cores:
        yield Check("cores", f"{THREADS}={threads}, but this job may use only {cores}; set it to {cores}", ok=False)
    else:
        yield Check("cores", f"{cores}")
    memory = free_memory()
    if memory is not None:
        yield Check("memory", f"{gib(memory.free_bytes)} free in {memory.where}")
    if SHARED_MEMORY.is_dir():
        free_bytes = shutil.disk_usage(SHARED_MEMORY).free
        text = f"{gib(free_bytes)} free in {SHARED_MEMORY}"
        if free_bytes < SHARED_MEMORY_MIN_BYTES:
            text += (
                ". A DataLoader with workers may crash with a bus error; raise the limit (docker run --shm-size=1g) "
                "or set num_workers=0"
            )
        yield Check("shm", text, free_bytes >= SHARED_MEMORY_MIN_BYTES)
    free_bytes = shutil.disk_usage(Path.cwd()).free
    remedy = "" if free_bytes >= DISK_MIN_BYTES else "; free some space for logs and models"
    yield Check("disk", f"{gib(free_bytes)} free in {Path.cwd()}{remedy}", free_bytes >= DISK_MIN_BYTES)


def _check_framework(topic: str, *, thorough: bool = False) -> Check:
    """Run a framework's self-check in a child process, because a broken driver can crash or hang it."""
    command = [sys.executable, "-P", "-m", f"atoll.learner.{topic.lower()}.doctor"]
    timeout_s = SELF_CHECK_TIMEOUT_S
    if thorough:
        command.append("--thorough")
        timeout_s *= 4
    try:
        child = subprocess.run(
            command, env=NO_PREALLOCATION | os.environ, capture_output=True, text=True, timeout=timeout_s
        )
    except subprocess.TimeoutExpired:
        return Check(topic, f"the self-check did not end in {timeout_s} s; check the GPU's driver", ok=False)
    text = "; ".join(child.stdout.splitlines())
    if child.returncode not in (0, EXIT_NO_GPU):
        errors = child.stderr.strip().splitlines()
        reason = errors[-1] if errors else f"exit status {child.returncode}"
        return Check(topic, f"{text} FAILED ({reason}); please paste this output into a bug report", ok=False)
    gpus = gpus_of(os.environ).names if child.returncode == EXIT_NO_GPU else []
    if gpus:
        return Check(topic, f"{text}. This machine has {len(gpus)}; install a build for your GPU's driver", ok=False)
    return Check(topic, text)


def training_checks() -> Iterator[Check]:
    """Check whole runs on this machine."""
    if not is_installed("torch") or sys.platform != "linux":
        yield Check("train", "the trial runs need PyTorch and Linux; omit --train", ok=False)
        return
    versions = [f"{name} {distribution.version}" for name in LIBRARIES for distribution in distributions(name=name)]
    yield Check("tools", ", ".join(versions) or "none, so the trial runs use a plain loop")
    for mode in available_modes():
        try:
            yield Check(mode, trial_run(mode))
        except AtollError as error:
            yield Check(mode, f"FAILED ({error}); please paste this output into a bug report", ok=False)


def run_checks(source: str | None) -> Iterator[Check]:
    """Check the ticket, the route and the link to a run."""
    if source is None:
        yield Check("run", f"none was given. To check the connection to a run, set {JOIN} to its join ticket")
        return
    try:
        access = access_to(source)
        reader = NetworkReader(source)
        observed = reader.observe()
    except AtollError as error:
        yield Check("run", str(error), ok=False)
        return
    if access.run_id not in ("", observed.run_id):
        text = f"{access.address} now serves {observed.run_id}, but the ticket is for {access.run_id}; get a new ticket"
        yield Check("run", text, ok=False)
        return
    yield Check("run", f"{observed.run_id} at {access.address} accepts this machine")
    try:
        yield from _link_checks(reader, observed)
    except AtollError as error:
        yield Check("link", str(error), ok=False)


def _link_checks(reader: NetworkReader, observed: Observed) -> Iterator[Check]:
    shards = reader.shards_of(observed)
    by_address = dict(zip(observed.shards, shards, strict=False))  # A single shard has no address of its own.
    for endpoint in (by_address | {SYNCER_ADDRESS: reader.syncer}).values():
        yield Check("route", f"{endpoint.address} is reachable {endpoint.route()}")
    up = asyncio.run(measure_speed(shards[0], up=True))
    down = asyncio.run(measure_speed(shards[0], up=False))
    up_rate = format_quantity(up.bytes_per_s, "rate")
    down_rate = format_quantity(down.bytes_per_s, "rate")
    text = (
        f"{up_rate} up, {down_rate} down, round trip {1e3 * up.round_trip_s:.0f} ms "
        f"(connections: {up.connections} up, {down.connections} down)"
    )
    if not observed.tensors:
        yield Check("link", f"{text}. Whether that is enough is known once learners train")
        return
    config = RunConfig.from_dict(dict(observed.settings))
    layout = layout_of(observed)
    yield _check_exchange_memory(plan_of(layout, config).total_bytes)
    if not observed.slot_interval_ns:
        yield Check("link", f"{text}. Whether that is enough is known once learners train")
        return
    link = LinkSpeed(int(up.bytes_per_s), int(down.bytes_per_s), int(1e9 * up.round_trip_s))
    round_ns = config.fragments * observed.slot_interval_ns
    yield check_link_speed(text, link, LinkFit.of(config, layout), round_ns)


def check_link_speed(text: str, link: LinkSpeed, fit: LinkFit, round_ns: int) -> Check:
    """Check whether a link can keep up with every merge, and at how many bits. The result begins with `text`."""
    shortest_ns, limit = fit.shortest_round(link)
    if shortest_ns > round_ns:
        need = f"an interval {shortest_ns / round_ns:.1f} times as long as the current one"
        return Check("link", f"{text}. The {limit} needs {need}; expect missed merges or a longer interval", ok=False)
    up = fit.upload_bits(link, round_ns)
    down = fit.update_bits(link, round_ns)
    bits = "" if up == down == PLAIN else f" (bits per parameter: {up} up, {down} down)"
    return Check("link", f"{text}, enough for this run{bits}")


def _check_exchange_memory(needed_bytes: int) -> Check:
    memory = free_memory()
    if memory is None or memory.free_bytes >= needed_bytes:
        return Check("model", f"needs {gib(needed_bytes)} of memory for the exchange, in addition to training")
    return Check(
        "model",
        f"needs {gib(needed_bytes)} of memory for the exchange, but {memory.where} has only "
        f"{gib(memory.free_bytes)} left; give this job more",
        ok=False,
    )
