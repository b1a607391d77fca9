"""Runs a syncer, shard or learner as its own process: `python -m tests.support.processes.main KIND OPTIONS_JSON`.

Each line on stdout is one JSON object; the tests wait for lines, never for a time.
"""

from __future__ import annotations

import ctypes
import importlib
import itertools
import json
import os
import signal
import stat
import sys
import time
from contextlib import nullcontext
from pathlib import Path
from typing import Any


def emit(kind: str, **values: Any) -> None:
    """Print one JSON line in a single write, because several threads call this."""
    print(json.dumps({"kind": kind, **values}) + "\n", end="", flush=True)


def die_at(when: str, module: str, owner: str, method: str, count: int) -> None:
    """Kill this process before or after the `count`th call of a method."""
    kind = getattr(importlib.import_module(module), owner)
    original = getattr(kind, method)
    calls = itertools.count(1)

    def fatal(*args: Any, **kw: Any) -> Any:
        is_fatal_call = next(calls) == count
        if is_fatal_call and when == "before":
            os.kill(os.getpid(), signal.SIGKILL)
        result = original(*args, **kw)
        if is_fatal_call:
            os.kill(os.getpid(), signal.SIGKILL)
        return result

    setattr(kind, method, fatal)


def inject_disk_fault(flag: str, error_number: int) -> None:
    """While the file `flag` exists, fail disk writes with `error_number`. If that is 0, delay each sync by 2 s."""

    def with_fault(work: Any) -> Any:
        def faulty(fd: int, *args: Any) -> Any:
            if os.path.exists(flag) and stat.S_ISREG(os.fstat(fd).st_mode):
                if error_number:
                    raise OSError(error_number, os.strerror(error_number))
                if not args:
                    time.sleep(2.0)
            return work(fd, *args)

        return faulty

    for name in ("write", "pwrite", "fsync", "fdatasync"):
        setattr(os, name, with_fault(getattr(os, name)))


def stall_checkpoints(flag: str) -> None:
    """Block all checkpoint writes while the file `flag` exists."""
    from atoll.syncer.shard import checkpointer

    write = checkpointer.write_tensors

    def stalling(path: Path, *arguments: Any) -> str:
        if os.path.exists(flag):
            emit("stalled", checkpoint=path.parent.name)
        while os.path.exists(flag):
            time.sleep(0.1)
        return write(path, *arguments)

    checkpointer.write_tensors = stalling


def syncer(
    run_dir: str,
    settings: dict[str, Any],
    port: int = 0,
    resume: bool = False,
    dies: list[Any] | None = None,
    disk_fault: list[Any] | None = None,
    init: str | None = None,
    stalls: str | None = None,
    machines: int = 1,
    awaits_restart: bool = False,
) -> int:
    from atoll.syncer.machine.lifecycle import early_end
    from atoll.syncer.options import SyncerOptions
    from tests.support.terms import serve

    if awaits_restart:
        early_end.JOIN_WAIT_NS = 3600 * 10**9
    if disk_fault is not None:
        inject_disk_fault(*disk_fault)
    if stalls is not None:
        stall_checkpoints(stalls)
    if dies is not None:
        die_at(*dies)
    options = SyncerOptions(
        run_dir=Path(run_dir),
        settings=settings,
        port=port,
        resume=resume,
        machines=machines,
        init=Path(init) if init else None,
        on_listening=lambda where: emit("listening", port=where.port),
        on_notice=lambda text: emit("notice", text=text),
    )
    return serve(options)


def shard(syncer: str, run_dir: str, advertise: str | None = None, syncer_wait_s: float = 3600.0) -> int:
    """Serve as the syncer's second machine."""
    from atoll.protocol.ticket import Access
    from atoll.syncer.workers import supervisor
    from atoll.syncer.workers.extra_machine import MachineOptions, serve_machine

    if "FAIL_POINTS" in os.environ:
        supervisor.MAIN = "tests.support.processes.dying_worker"
        supervisor.DELAY_MAX_S = 0.1
    options = MachineOptions(
        syncer=Access(syncer),
        run_dir=Path(run_dir),
        number=1,
        cores=1,
        advertise=advertise,
        syncer_wait_s=syncer_wait_s,
        show=lambda text: emit("notice", text=text),
    )
    return serve_machine(options)


def hold_gil(seconds: float) -> None:
    """Sleep in C without releasing the GIL, as a compiler or the garbage collector might."""
    ctypes.PyDLL(None).usleep(int(seconds * 1e6))


def provoke_eviction(join: Any) -> None:
    """Report counters that run backward, so that the syncer evicts this session (R20)."""
    from atoll.protocol.messages import Counters, Report
    from atoll.protocol.site_link.agent_messages import FromLearner

    zeros = (0,) * join.settings.fragments
    join._rank.client.send(FromLearner(Report(Counters(overwritten=zeros, lost=zeros))))


def imitate_gpu(number: int) -> None:
    """Give this rank an accelerator whose copies finish late."""
    from atoll.learner.pytorch import copy_path
    from tests.support.devices.stand_in import late_accelerator

    copy_path.accelerator_of = lambda devices: late_accelerator(number, prompt=True)


def train_step(model: Any, optimizer: Any, inputs: Any) -> Any:
    """Move all outputs toward 1, and return the loss."""
    loss = ((model(inputs) - 1.0) ** 2).mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    return loss


def all_values(model: Any) -> Any:
    """Return the parameters as one vector, in the order of their names. All ranks must call this."""
    import torch

    parts = []
    for _, parameter in sorted(model.named_parameters()):
        values = parameter.detach()
        whole = values.full_tensor() if hasattr(values, "full_tensor") else values
        parts.append(whole.reshape(-1))
    return torch.cat(parts)


def hash_of(model: Any) -> str:
    from atoll.tensors.hashing import digest_text

    return digest_text(all_values(model).numpy().tobytes())


def learner(
    address: str,
    name: str,
    step_s: float = 0.01,
    hold_at: int = 0,
    hold_s: float = 0.0,
    workers_at: int = 0,
    name_wait_s: float = 0.0,
    offline_timeout_s: float = 3600.0,
    hung_s: float = 0.0,
    evict_at: int = 0,
    width: int = 16,
) -> int:
    import torch

    import atoll
    from atoll.errors import AtollError
    from atoll.learner.process.agent_client import HangDetector

    torch.set_num_threads(1)
    torch.manual_seed(len(name))
    model = torch.nn.Sequential(*[torch.nn.Linear(width, width) for _ in range(4)])
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    join = atoll.join(
        model,
        optimizer,
        address=address,
        name=name,
        timeout_s=40.0,
        options=atoll.JoinOptions(name_wait_s=name_wait_s, offline_timeout_s=offline_timeout_s),
    )
    if hung_s:
        join._rank.client._hang_detector = HangDetector(hung_s)
    agent = join._rank.client.process.pid
    emit("joined", generation=join.generation, agent=agent, grpc="grpc" in sys.modules, pid=os.getpid())
    torch.manual_seed(join.data_seed)
    running = True
    while running:
        loss = train_step(model, optimizer, torch.randn(4, width))
        time.sleep(step_s)
        if join.steps + 1 == hold_at:
            hold_gil(hold_s)
        if join.steps + 1 == evict_at:
            evict_at = 0
            provoke_eviction(join)
        if join.steps + 1 == workers_at:
            loader = torch.utils.data.DataLoader(list(range(8)), batch_size=2, num_workers=2)
            emit("loaded", items=sorted(int(i) for batch in loader for i in batch))
        try:
            running = join.step(4, loss)
        except AtollError as error:
            emit("failed", error=type(error).__name__, text=str(error), steps=join.steps, progress=join.progress)
            return 1
        agent = join._rank.client.process.pid
        generation = join.generation
        emit("step", n=join.steps, agent=agent, generation=generation, progress=join.progress)
    emit("done", steps=join.steps, hash=hash_of(model))
    return 0


def rank(
    address: str,
    number: int,
    count: int,
    meet: str,
    how: str = "ddp",
    name: str = "",
    step_s: float = 0.01,
    step_log_dir: str | None = None,
    join: dict[str, Any] | None = None,
    nan_at: int = 0,
    learners: int = 1,
    machines: int = 1,
    late: bool = False,
    width: int = 10,
    dies: list[Any] | None = None,
    reports_errors: bool = False,
    fails: str = "",
    hangs: bool = False,
) -> int:
    """Train as one of a learner's `count` ranks. how: plain (no gradient averaging) | ddp | fsdp | hsdp | tp.

    machines: number of simulated machines. late: imitate an accelerator, whose copies finish late.
    fails: where this rank raises a KeyError after three steps: script | step. hangs: stop there instead.
    It evaluates before the join and in each step: some of FSDP2's parameters are whole after that.
    """
    import torch
    import torch.distributed as dist

    import atoll
    from atoll.errors import AtollError, SyncerLostError

    os.environ |= {"ATOLL_MACHINE": str(number * machines // count), "MASTER_ADDR": "127.0.0.1"}
    if dies is not None:
        die_at(*dies)
    if late:
        imitate_gpu(number)
    torch.set_num_threads(1)
    if count > 1:
        dist.init_process_group("gloo", store=dist.FileStore(meet, count), rank=number, world_size=count)
    process_group = None
    if learners > 1:  # The learners share one job, and each has neighboring ranks.
        groups = [dist.new_group(list(range(i, i + count // learners))) for i in range(0, count, count // learners)]
        learner_index = number * learners // count
        process_group = groups[learner_index]
        name = f"{name}{learner_index}"
    torch.manual_seed(0)
    model, optimizer = sharded(how if count > 1 else "plain", count, process_group, width)
    torch.manual_seed(0 if how == "tp" else 1 + number)
    evaluated = torch.randn(4, 16)
    try:
        with torch.no_grad():
            model(evaluated)
        learner = atoll.join(
            model,
            optimizer,
            address,
            name=name or None,
            process_group=process_group,
            data_group=dist.new_subgroups(1)[0] if how == "tp" and count > 1 else None,
            timeout_s=40.0,
            options=atoll.JoinOptions(step_log_dir=step_log_dir, **(join or {})),
        )
        emit("joined", generation=learner.generation, pid=os.getpid())
        torch.manual_seed(learner.data_seed + (0 if how == "tp" else number))
        running = True
        with learner if reports_errors else nullcontext():
            while running:
                if learner.steps == 3:
                    misbehave(learner, fails, hangs=hangs)
                loss = train_step(model, optimizer, torch.randn(4, 16))
                with torch.no_grad():
                    model(evaluated)
                time.sleep(step_s)
                running = learner.step(4, loss * (float("nan") if learner.steps + 1 == nan_at else 1.0))
                emit("step", n=learner.steps, progress=learner.progress)
    except AtollError as error:
        emit("failed", error=type(error).__name__, text=str(error))
        if isinstance(error, SyncerLostError):
            emit("held", values=sorted(all_values(model).tolist()))
        return 1
    emit("done", steps=learner.steps, hash=hash_of(model), timings=learner.timings)
    if count > 1:
        dist.destroy_process_group()
    return 0


def misbehave(learner: Any, fails: str, *, hangs: bool) -> None:
    """Carry out the options `fails` and `hangs` of `rank`."""

    def fail() -> None:
        raise KeyError("a private text")

    if hangs:  # NCCL does that if a peer has died.
        signal.pause()
    if fails == "step":
        learner._rank.data.record_step = fail
    elif fails:
        fail()


def sharded(how: str, count: int, group: Any = None, width: int = 10) -> tuple[Any, Any]:
    """Return a model and its optimizer. group: the ranks of DDP; all by default.

    The default width of 10 does not divide by 4, so the last of four ranks has fewer rows.
    """
    import torch
    from torch import nn

    model: Any = nn.Sequential(nn.Linear(16, width), nn.Tanh(), nn.Linear(width, 16))
    if how == "ddp":
        model = nn.parallel.DistributedDataParallel(model, process_group=group)
    elif how in ("fsdp", "hsdp"):
        from torch.distributed.device_mesh import init_device_mesh
        from torch.distributed.fsdp import fully_shard

        names = {"mesh_dim_names": ("replicas", "parts")}
        mesh = {"mesh": init_device_mesh("cpu", (2, count // 2), **names)} if how == "hsdp" else {}
        for layer in (model[2], model):  # The first layer's parameters belong to the root.
            fully_shard(layer, **mesh)
    elif how == "tp":
        from torch.distributed.device_mesh import init_device_mesh
        from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

        mesh = init_device_mesh("cpu", (count,))
        parallelize_module(model, mesh, {"0": ColwiseParallel(), "2": RowwiseParallel()})
    return model, torch.optim.SGD(model.parameters(), lr=0.1 / width)


def loop(**arguments: Any) -> int:
    """See loops.py."""
    from tests.support.processes import loops

    return loops.loop(**arguments)


def cluster_job(**arguments: Any) -> int:
    """See cluster_jobs.py."""
    from tests.support.processes import cluster_jobs

    return cluster_jobs.rank(**arguments)


def main(kind: str, options: str) -> int:
    """Run one kind of process, and return its exit status."""
    kinds = {
        "syncer": syncer,
        "shard": shard,
        "learner": learner,
        "rank": rank,
        "cluster job": cluster_job,
        "loop": loop,
    }
    return kinds[kind](**json.loads(options))


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
