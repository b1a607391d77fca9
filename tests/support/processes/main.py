"""A syncer or a learner as a process of its own: `python -m tests.support.processes.main syncer|shard|learner
OPTIONS_JSON`.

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


def say(kind: str, **values: Any) -> None:
    print(json.dumps({"kind": kind, **values}) + "\n", end="", flush=True)  # in one piece, because threads call it too


def die_at(when: str, module: str, owner: str, method: str, count: int) -> None:
    """kill -9 of this process before or after the `count`th call of a method."""
    kind = getattr(importlib.import_module(module), owner)
    original = getattr(kind, method)
    calls = itertools.count(1)

    def fatal(*args: Any, **kw: Any) -> Any:
        now = next(calls) == count
        if now and when == "before":
            os.kill(os.getpid(), signal.SIGKILL)
        result = original(*args, **kw)
        if now:
            os.kill(os.getpid(), signal.SIGKILL)
        return result

    setattr(kind, method, fatal)


def fall_ill(flag: str, how: int) -> None:
    """While the file `flag` exists, writing to the disk fails with this error; 0: a sync takes 2 s."""

    def ailing(work: Any) -> Any:
        def ill(fd: int, *args: Any) -> Any:
            if os.path.exists(flag) and stat.S_ISREG(os.fstat(fd).st_mode):
                if how:
                    raise OSError(how, os.strerror(how))
                if not args:
                    time.sleep(2.0)
            return work(fd, *args)

        return ill

    for name in ("write", "pwrite", "fsync", "fdatasync"):
        setattr(os, name, ailing(getattr(os, name)))


def stall_checkpoints(flag: str) -> None:
    """While the file `flag` exists, no file of a checkpoint is written."""
    from atoll.syncer.shard import checkpointer

    write = checkpointer.write_tensors

    def stalling(path: Path, tensors: Any) -> str:
        if os.path.exists(flag):
            say("stalled", checkpoint=path.parent.name)
        while os.path.exists(flag):
            time.sleep(0.1)
        return write(path, tensors)

    checkpointer.write_tensors = stalling


def syncer(
    run_dir: str,
    settings: dict[str, Any],
    port: int = 0,
    resume: bool = False,
    dies: list[Any] | None = None,
    ill: list[Any] | None = None,
    init: str | None = None,
    stalls: str | None = None,
    machines: int = 1,
) -> int:
    from atoll.syncer.driver import serve
    from atoll.syncer.options import SyncerOptions

    if ill is not None:
        fall_ill(*ill)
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
        on_listening=lambda where: say("listening", port=where.port),
        on_notice=lambda text: say("notice", text=text),
    )
    return serve(options)


def shard(syncer: str, run_dir: str, advertise: str | None = None, syncer_wait_s: float = 3600.0) -> int:
    """Be the syncer's second machine."""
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
        show=lambda text: say("notice", text=text),
    )
    return serve_machine(options)


def hold_the_interpreter(seconds: float) -> None:
    """A call into C that keeps the interpreter lock, as a compiler or a collector may."""
    ctypes.PyDLL(None).usleep(int(seconds * 1e6))


def put_out(join: Any) -> None:
    """Tell the syncer counters that run backwards: it ends this session of the learner (R20)."""
    from atoll.protocol.agent_messages import FromLearner
    from atoll.protocol.messages import Counters, Report

    zeros = (0,) * join.settings.fragments
    join._rank.client.send(FromLearner(Report(Counters(overwritten=zeros, lost=zeros))))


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
    put_out_at: int = 0,
    width: int = 16,
) -> int:
    import torch

    import atoll
    from atoll.errors import AtollError
    from atoll.learner.process.agent_client import HangDetector
    from atoll.tensors.hashing import digest_text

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
    say("joined", generation=join.generation, agent=agent, grpc="grpc" in sys.modules, pid=os.getpid())
    torch.manual_seed(join.data_seed)
    go = True
    while go:
        x = torch.randn(4, width)
        loss = ((model(x) - 1.0) ** 2).mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        time.sleep(step_s)
        if join.steps + 1 == hold_at:
            hold_the_interpreter(hold_s)
        if join.steps + 1 == put_out_at:
            put_out_at = 0
            put_out(join)
        if join.steps + 1 == workers_at:
            loader = torch.utils.data.DataLoader(list(range(8)), batch_size=2, num_workers=2)
            say("loaded", items=sorted(int(i) for batch in loader for i in batch))
        try:
            go = join.step(4, loss)
        except AtollError as error:
            say("failed", error=type(error).__name__, text=str(error), steps=join.steps, progress=join.progress)
            return 1
        agent = join._rank.client.process.pid
        generation = join.generation
        say("step", n=join.steps, agent=agent, generation=generation, progress=join.progress)
    flat = torch.cat([p.detach().reshape(-1) for _, p in sorted(model.named_parameters())])
    cost = join.agent_cost
    say("done", steps=join.steps, hash=digest_text(flat.numpy().tobytes()), cpu_ns=cost and cost.cpu_ns)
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
) -> int:
    """One rank of a learner of `count`. how: plain (nobody averages gradients) | ddp | fsdp | hsdp | tp.

    machines: as if the ranks were on so many. late: as if the model were on an accelerator.
    It evaluates before the join and in each step: some of FSDP2's parameters are whole after that.
    """
    import torch
    import torch.distributed as dist

    import atoll
    from atoll.errors import AtollError, SyncerLostError
    from atoll.tensors.hashing import digest_text

    os.environ |= {"ATOLL_MACHINE": str(number * machines // count), "MASTER_ADDR": "127.0.0.1"}
    if dies is not None:
        die_at(*dies)
    if late:
        from atoll.learner.pytorch import copy_path
        from tests.support.devices.stand_in import late_accelerator

        copy_path.accelerator_of = lambda devices: late_accelerator(number, prompt=True)
    torch.set_num_threads(1)
    if count > 1:
        dist.init_process_group("gloo", store=dist.FileStore(meet, count), rank=number, world_size=count)
    process_group = None
    if learners > 1:  # the learners share one job, and each has neighboring ranks
        groups = [dist.new_group(list(range(i, i + count // learners))) for i in range(0, count, count // learners)]
        mine = number * learners // count
        process_group = groups[mine]
        name = f"{name}{mine}"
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
            timeout_s=40.0,
            options=atoll.JoinOptions(step_log_dir=step_log_dir, **(join or {})),
        )
        say("joined", generation=learner.generation, pid=os.getpid())
        torch.manual_seed(learner.data_seed + (0 if how == "tp" else number))
        go = True
        with learner if reports_errors else nullcontext():
            while go:
                x = torch.randn(4, 16)
                loss = ((model(x) - 1.0) ** 2).mean()
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
                with torch.no_grad():
                    model(evaluated)
                time.sleep(step_s)
                go = learner.step(4, loss * (float("nan") if learner.steps + 1 == nan_at else 1.0))
                say("step", n=learner.steps, progress=learner.progress)
    except AtollError as error:
        say("failed", error=type(error).__name__, text=str(error))
        if isinstance(error, SyncerLostError):
            whole = [getattr(p.detach(), "full_tensor", p.detach)() for p in model.parameters()]
            say("held", values=sorted(torch.cat([tensor.reshape(-1) for tensor in whole]).tolist()))
        return 1
    whole = {name: getattr(p.detach(), "full_tensor", p.detach)() for name, p in model.named_parameters()}
    flat = torch.cat([whole[name].reshape(-1) for name in sorted(whole)])
    say("done", steps=learner.steps, hash=digest_text(flat.numpy().tobytes()), timings=learner.timings)
    if count > 1:
        dist.destroy_process_group()
    return 0


def sharded(how: str, count: int, group: Any = None, width: int = 10) -> tuple[Any, Any]:
    """(model, optimizer). group: of the replicas, else all. 10 rows do not divide by 4: the last rank has fewer."""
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
        for layer in (model[2], model):  # the first layer's parameters are the root's
            fully_shard(layer, **mesh)
    elif how == "tp":
        from torch.distributed.device_mesh import init_device_mesh
        from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

        mesh = init_device_mesh("cpu", (count,))
        parallelize_module(model, mesh, {"0": ColwiseParallel(), "2": RowwiseParallel()})
    return model, torch.optim.SGD(model.parameters(), lr=0.1 / width)


def loop(**given: Any) -> int:
    """See loops.py."""
    from tests.support.processes import loops

    return loops.loop(**given)


def cluster_job(**given: Any) -> int:
    """See cluster_jobs.py."""
    from tests.support.processes import cluster_jobs

    return cluster_jobs.rank(**given)


def main(kind: str, options: str) -> int:
    """Its exit status."""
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
