"""One learner of the comparison. compare.py starts it, once for each system and learner."""

import argparse
import math
import os
import time
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn

from benchmarks.recipe.data import batches, load_corpus
from benchmarks.recipe.model import build_model
from benchmarks.recipe.schedule import rate_factor
from benchmarks.recipe.training import CLIP, PRESETS, WARMUP, WEIGHT_DECAY, make_optimizer, set_rate

MODEL = "tiny"
PRESET = PRESETS[MODEL]
TOKENS = PRESET.batch * PRESET.length
"""Tokens per step and learner."""
LOCAL_RATE, MEAN_RATE = PRESET.lr, 2 * PRESET.lr
"""Peak learning rates for learners with their own steps, and for steps with the mean gradient of all."""
SYNC_EVERY = 24
"""Steps between two synchronizations of DiLoCo, the same as Atoll's default."""
CHECKPOINT_EVERY = 50
"""Steps between two checkpoints of plain DDP."""
RETURN_WARMUP = 20
"""Steps in which the learning rate rises after a fresh optimizer has joined, as Atoll's documentation advises."""


def busy_s() -> float:
    """Seconds in which this thread ran or was ready to run, and did not wait for another process."""
    running_ns, ready_ns, _ = Path("/proc/thread-self/schedstat").read_text().split()
    return (int(running_ns) + int(ready_ns)) / 1e9


def sleep_until(time_s: float) -> None:
    """Wait until a Unix time."""
    time.sleep(max(0.0, time_s - time.time()))


def ticks(args: argparse.Namespace) -> Iterator[float]:
    """Yield the elapsed share of the time before each step. Logs the busy seconds of each step.

    Learner 0 ends when no step fits into the rest. compare.py ends learner 1, and both learners of Atoll.
    """
    end_s = math.inf if args.learner or args.system == "atoll" else args.start + args.seconds
    sleep_until(args.start)
    with open(args.out / f"busy{args.learner}", "a", buffering=1) as log:
        now_s, step_s = time.time(), 0.0
        while now_s + step_s < end_s:
            before_s = busy_s()
            yield (now_s - args.start) / args.seconds
            print(busy_s() - before_s, file=log)
            step_s, now_s = time.time() - now_s, time.time()


def train_step(
    model: nn.Module, optimizer: Any, data: Iterator[tuple[Tensor, Tensor]], rate: Callable[[], float]
) -> Tensor:
    """Train on one batch, and return its loss. `rate` is called after the backward pass."""
    inputs, targets = next(data)
    optimizer.zero_grad()
    loss = F.cross_entropy(model(inputs).flatten(0, 1), targets.flatten())
    loss.backward()
    nn.utils.clip_grad_norm_(model.parameters(), CLIP)
    set_rate(optimizer, rate())
    optimizer.step()
    return loss.detach()


def save(state: dict[str, Any], path: Path) -> None:
    """Write a file that is never half written."""
    torch.save(state, path.with_suffix(".part"))
    path.with_suffix(".part").replace(path)


def train_with_atoll(args: argparse.Namespace, model: nn.Module, data: Any) -> None:
    """Train as docs/guide/training-loop.md describes. The syncer writes the model."""
    import atoll

    optimizer = make_optimizer(model, lr=LOCAL_RATE, weight_decay=WEIGHT_DECAY)
    with atoll.join(model, optimizer, options=atoll.JoinOptions(name_wait_s=60.0)) as learner:
        for progress in ticks(args):
            rate = LOCAL_RATE * rate_factor(progress, warmup=WARMUP) * min(1.0, (learner.steps + 1) / RETURN_WARMUP)
            loss = train_step(model, optimizer, data, lambda rate=rate: rate)  # type: ignore[misc]
            if not learner.step(tokens=TOKENS, loss=loss):
                break


def train_with_ddp(args: argparse.Namespace, model: nn.Module, data: Any) -> None:
    """Train with PyTorch's DistributedDataParallel. torchrun restarts this process, which loads the last checkpoint."""
    optimizer = make_optimizer(model, lr=MEAN_RATE, weight_decay=WEIGHT_DECAY)
    checkpoint, steps = args.out / "checkpoint.pt", 0
    if checkpoint.exists():
        state = torch.load(checkpoint)
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
        steps = state["steps"]
    dist.init_process_group("gloo")
    replica = nn.parallel.DistributedDataParallel(model)
    for progress in ticks(args):

        def rate(mine: float = progress) -> float:
            """Return the same rate on both learners, whose clocks differ."""
            mean = torch.tensor([mine / dist.get_world_size()])
            dist.all_reduce(mean)
            return MEAN_RATE * rate_factor(mean.item(), warmup=WARMUP)

        train_step(replica, optimizer, data, rate)
        steps += 1
        if args.learner == 0 and steps % CHECKPOINT_EVERY == 0:
            save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "steps": steps}, checkpoint)
    save({"model": model.state_dict(), "tokens": steps * dist.get_world_size() * TOKENS}, args.out / "final.pt")


def torchft_manager(args: argparse.Namespace, states: dict[str, Any], **options: Any) -> Any:
    """Create the manager of one replica, with the settings of torchft's examples. states: what a peer may copy."""
    from torchft import Manager, ProcessGroupGloo
    from torchft.checkpointing.pg_transport import PGTransport

    def load(loaded: dict[str, Any]) -> None:
        for name, each in states.items():
            each.load_state_dict(loaded[name])

    store = dist.TCPStore(args.host, 0, is_master=True, wait_for_workers=False)
    group = ProcessGroupGloo(timeout=timedelta(seconds=args.timeout))
    manager = Manager(
        pg=group,
        load_state_dict=load,
        state_dict=lambda: {name: each.state_dict() for name, each in states.items()},
        min_replica_size=1,
        replica_id=f"learner{args.learner}",
        timeout=timedelta(seconds=30),
        rank=0,
        world_size=1,
        store_addr=args.host,
        store_port=store.port,
        hostname=args.host,
        checkpoint_transport=PGTransport(group, timeout=timedelta(seconds=10), device=torch.device("cpu")),
        init_sync=False,  # all learners start from the same seed
        **options,
    )
    manager.store = store  # the store must live as long as the manager
    return manager


def train_with_torchft_ddp(args: argparse.Namespace, model: nn.Module, data: Any) -> None:
    """Train with torchft's fault-tolerant DistributedDataParallel."""
    from torchft import DistributedDataParallel, Optimizer

    class Replica(DistributedDataParallel):  # type: ignore[misc]
        """With gloo, the hook of torchft 0.2.0 ends the survivor with an AssertionError when its peer fails."""

        @staticmethod
        def _comm_hook(manager: Any, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
            manager.allreduce(bucket.buffer()).wait()
            done: torch.futures.Future[Tensor] = torch.futures.Future()
            done.set_result(bucket.buffer())
            return done

    inner = make_optimizer(model, lr=MEAN_RATE, weight_decay=WEIGHT_DECAY)
    manager = torchft_manager(args, {"model": model, "optimizer": inner})
    replica, optimizer = Replica(manager, model), Optimizer(manager, inner)
    for progress in ticks(args):

        def rate(mine: float = progress) -> float:
            """Return the same rate on both learners, whose clocks differ."""
            mean = torch.tensor([mine])
            manager.allreduce(mean).wait()
            return MEAN_RATE * rate_factor(mean.item(), warmup=WARMUP)

        train_step(replica, optimizer, data, rate)
    save({"model": model.state_dict(), "tokens": manager.batches_committed() * TOKENS}, args.out / "final.pt")


def train_with_torchft_diloco(args: argparse.Namespace, model: nn.Module, data: Any) -> None:
    """Train with torchft's streaming DiLoCo. The result is the model of the last synchronization."""
    from torchft.local_sgd import DiLoCo

    optimizer = make_optimizer(model, lr=LOCAL_RATE, weight_decay=WEIGHT_DECAY)
    layers = [model.embed, *model.blocks, model.norm, model.lm_head]
    fragments = [nn.ModuleList(layers[first :: args.fragments]) for first in range(args.fragments)]
    outer = [torch.optim.SGD(each.parameters(), 0.7, args.outer_momentum, nesterov=True) for each in fragments]
    manager = torchft_manager(args, {"model": model, "optimizer": optimizer}, use_async_quorum=False)
    final, synced, turn_steps = {"model": model.state_dict(), "tokens": 0}, 0, SYNC_EVERY // args.fragments
    overlap = {"fragment_sync_delay": args.delay, "fragment_update_alpha": args.alpha, "use_bucketization": True}
    with DiLoCo(manager, fragments, optimizer, outer, sync_every=SYNC_EVERY, **overlap):
        for progress in ticks(args):
            rate = LOCAL_RATE * rate_factor(progress, warmup=WARMUP)
            train_step(model, optimizer, data, lambda rate=rate: rate)  # type: ignore[misc]
            if manager.current_step() > synced:
                synced = manager.current_step()
                weights = {name: value.clone() for name, value in model.state_dict().items()}
                final = {"model": weights, "tokens": manager.batches_committed() * turn_steps * TOKENS}
    save(final, args.out / "final.pt")


SYSTEMS = {
    "atoll": train_with_atoll,
    "torchft-diloco": train_with_torchft_diloco,
    "torchft-ddp": train_with_torchft_ddp,
    "ddp": train_with_ddp,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("system", choices=SYSTEMS)
    parser.add_argument("--learner", type=int, required=True, help="0 survives, 1 fails")
    parser.add_argument("--out", type=Path, required=True, help="folder for results")
    parser.add_argument("--host", required=True, help="address at which the other learner reaches this one")
    parser.add_argument("--start", type=float, required=True, help="Unix time at which training begins")
    parser.add_argument("--seconds", type=float, required=True, help="duration of the training")
    parser.add_argument("--timeout", type=float, default=5.0, help="seconds that torchft's collectives may take")
    parser.add_argument("--outer-momentum", type=float, default=0.5, help="of torchft's DiLoCo")
    parser.add_argument("--fragments", type=int, default=2, help="of torchft's DiLoCo")
    parser.add_argument("--delay", type=int, default=11, help="steps during which its fragments travel")
    parser.add_argument("--alpha", type=float, default=0.5, help="share of its own weights that a learner then keeps")
    args = parser.parse_args()
    torch.set_num_threads(1)
    session = int(time.time())  # a learner that is back reads new windows
    sizes = {"batch": PRESET.batch, "length": PRESET.length, "learners": 2}
    data = batches(load_corpus("stdlib"), learner_index=args.learner, seed=0, name="", generation=session, **sizes)
    SYSTEMS[args.system](args, build_model(MODEL, seed=0), data)
    os._exit(0)  # the threads of torch.distributed and torchft may wait for learners that are gone


if __name__ == "__main__":
    main()
