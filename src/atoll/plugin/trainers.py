"""Parts that the integrations of PyTorch's training programs share."""

import contextlib
import fcntl
import logging
import os
import zlib
from collections.abc import Callable, Generator, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from atoll.common.script_events import EVENTS_FILE, NOT_ON_THE_TAPE, report_warning
from atoll.common.wait_notice import logging_wait
from atoll.errors import AtollError, ConfigError, DivergedError
from atoll.learner.initial_weights import declare_weights, missing_weights
from atoll.learner.process.default_name import NAME_LENGTH_MAX, process_name
from atoll.learner.pytorch.parallel import zero
from atoll.learner.pytorch.parallel.collectives import collective_device, group_of
from atoll.protocol.config import RunConfig

_log = logging.getLogger("atoll")
PROVEN_STEPS = 32
"""Steps after which an error is no longer blamed on the resumed checkpoint."""
ENDLESS = 10**12
"""Given to a trainer as the length of an epoch, because the run decides when it ends."""
RUN_MARK = "atoll_run"
"""Name of the file or the key in which a checkpoint or its folder holds the id of its run."""
FORK_MARK = "atoll_fork"
"""Name of the empty file that shows that a folder's run is a fork."""


class ParentCheckpoint(str):
    """The path of a checkpoint of a fork's parent. Nothing is written beside it, not even the mark of a failure."""

    __slots__ = ()


def learner_name(given: str | None) -> str:
    """Return the name that this learner will join with. Call on all ranks."""
    name = given or os.environ.get("ATOLL_NAME")
    if name:
        return name
    own_name = process_name() if process_rank() == 0 else ""
    first_name, *_ = all_gather(own_name.ljust(NAME_LENGTH_MAX).encode())
    return first_name.decode().strip()


@contextlib.contextmanager
def one_writer(folder: Path | None) -> Iterator[None]:
    """Keep the other learners of this machine out of a folder, if its file system has locks."""
    with contextlib.ExitStack() as stack:
        if folder is not None:
            with contextlib.suppress(OSError):
                folder.mkdir(parents=True, exist_ok=True)
                descriptor = os.open(folder, os.O_RDONLY | os.O_CLOEXEC)
                stack.callback(os.close, descriptor)
                with logging_wait(f"waiting for another learner of this machine, which writes to {folder}"):
                    fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield


def tokenizer_in(*owners: Any) -> Any:
    """Return the `tokenizer` of one of these objects, or of a loader's data set or collator; None if there is none."""
    for owner in owners:
        for part in (owner, getattr(owner, "dataset", None), getattr(owner, "collate_fn", None)):
            tokenizer = getattr(part, "tokenizer", None)
            if tokenizer is not None:
                return tokenizer
    return None


def run_of(folder: str | Path) -> str:
    """Return the id of the run that has marked a checkpoint or a learner's folder; empty if none has."""
    try:
        return Path(folder, RUN_MARK).read_text()
    except OSError:
        return ""


def claim_folder(folder: Path, settings: RunConfig, *, has_other_checkpoints: bool) -> None:
    """Mark a learner's folder as its run's. A fork shares its folder with no other run (R54).

    Args:
        folder: Where the learner saves.
        settings: The settings of the run.
        has_other_checkpoints: Whether it may hold another run's checkpoints. Plain training marks no folder.

    Raises:
        ConfigError: The folder is another run's, and one of the two runs is a fork.
    """
    owner = run_of(folder)
    if owner == settings.run_id:
        return
    if settings.is_fork and (owner or has_other_checkpoints):
        raise ConfigError(
            f"{folder} belongs to another run, and a fork must not write there; give the script an empty folder"
        )
    if owner and os.path.exists(folder / FORK_MARK):
        raise ConfigError(f"{folder} belongs to a fork, and no other run may write there; give the script another one")
    with contextlib.suppress(OSError):  # On some nodes, the folder may be read-only and never be used.
        folder.mkdir(parents=True, exist_ok=True)
        if settings.is_fork:
            (folder / FORK_MARK).touch()
        (folder / RUN_MARK).write_text(settings.run_id)


def check_checkpoint(path: object, its_run: str, run: str) -> None:
    """Raise ConfigError if a checkpoint is not from this run. It would bring another learning rate and schedule."""
    if run and its_run != run:
        raise ConfigError(
            f"checkpoint {path} is from another run, so it cannot be resumed; turn off resuming, or use a new "
            "folder. To start from its weights, load them as the model"
        )


def mark_failure(checkpoint: Any, learner: Any, error: BaseException) -> None:
    """Keep the next start from resuming a checkpoint that may have caused this error.

    Its state can be unusable in many ways, such as NaN, another optimizer or another number of GPUs. A wrong guess
    costs only the optimizer's state, because the model comes from the run.
    """
    is_unrelated = isinstance(error, AtollError | SystemExit | KeyboardInterrupt) and type(error) is not DivergedError
    is_unproven = learner is None or learner.steps < PROVEN_STEPS
    if checkpoint and is_unproven and not (is_unrelated or _is_lost_peer(error)):
        with contextlib.suppress(OSError):
            _failure_mark(checkpoint).touch()


def _is_lost_peer(error: BaseException | None) -> bool:
    """Return whether the error comes from a collective that has lost another rank.

    If the checkpoint has caused that rank's failure, that rank marks the checkpoint itself.
    """
    if error is None:
        return False
    is_gloo = "gloo/transport" in str(error)  # Gloo raises a plain RuntimeError.
    return is_gloo or isinstance(error, torch.distributed.DistError) or _is_lost_peer(error.__cause__)


@contextlib.contextmanager
def mark_checkpoint_on_failure(checkpoint: Any, learner: Callable[[], Any] = lambda: None) -> Iterator[None]:
    """Pass an error of this block to `mark_failure`. `learner` returns the learner, or None before it has joined."""
    try:
        yield
    except BaseException as error:
        mark_failure(checkpoint, learner(), error)
        raise


def has_failed(checkpoint: Any) -> bool:
    """Return whether a failure was marked since this checkpoint was written."""
    mark = _failure_mark(checkpoint)
    if not mark.exists():
        return False
    files = [file for file in (Path(checkpoint), *Path(checkpoint).glob("*")) if file.exists()]
    return all(file.stat().st_mtime_ns <= mark.stat().st_mtime_ns for file in files)


def resumable(checkpoint: Any) -> Any:
    """Return the checkpoint if all ranks have found it and none has failed with it, or else None. Call on all ranks."""
    name_hash = zlib.crc32(os.fsencode(Path(checkpoint or "").name))
    failed_here = bool(checkpoint) and has_failed(checkpoint)
    # One reduction finds both the highest and the lowest hash, because max(-x) = -min(x).
    failed, highest_hash, negated_lowest_hash = highest(failed_here, name_hash, -name_hash)
    is_same_on_all_ranks = highest_hash == -negated_lowest_hash
    if not checkpoint or (is_same_on_all_ranks and not failed):
        return checkpoint
    declare_weights(missing_weights(checkpoint, "repair it, and make it visible to all ranks"))
    _log.addFilter(report_warning)  # This sends warnings to the launcher. `atoll.join` adds it too, but only later.
    reason = "an earlier start failed soon after resuming" if failed else "some ranks cannot see"
    _log.warning("%s %s, so this start uses a fresh optimizer", reason, checkpoint, extra=NOT_ON_THE_TAPE)
    return None


def process_rank() -> int:
    """Return the rank of this process; 0 without a process group."""
    return int(torch.distributed.get_rank()) if torch.distributed.is_initialized() else 0


def all_gather(data: bytes) -> list[bytes]:
    """Return the data of every rank, in order. All must have the same length."""
    group = group_of(None)
    return [data] if group is None else group.all_gather(data)


def highest(*numbers: int) -> list[int]:
    """Return the maximum of each number over all ranks."""
    if not torch.distributed.is_initialized():
        return list(numbers)
    found = torch.tensor(numbers, device=collective_device(None, None))
    torch.distributed.all_reduce(found, torch.distributed.ReduceOp.MAX)
    return list(found.tolist())


def _failure_mark(checkpoint: Any) -> Path:
    """Return the hidden file that marks a checkpoint: beside it if allowed, or else among the learner's logs."""
    is_read_only = isinstance(checkpoint, ParentCheckpoint) or "://" in str(checkpoint)
    neighbor = os.environ.get(EVENTS_FILE, "") if is_read_only else checkpoint
    path_hash = zlib.crc32(os.fsencode(os.path.abspath(checkpoint)))
    return Path(neighbor).parent / f".atoll-failed-{path_hash:08x}"


def data_group_in(mesh: Any, *data_dims: str) -> Any:
    """Return the `data_group` of a program's mesh, which may lack any of these dimensions; None without a mesh."""
    if mesh is None:
        return None
    present = tuple(name for name in mesh.mesh_dim_names if name in data_dims)
    return mesh[present] if present else torch.distributed.new_subgroups(1)[0]


def data_group_of(accelerator: Any) -> Any:
    """Return the `data_group` of Accelerate's tensor or context parallelism; None if it has no mesh."""
    return data_group_in(getattr(accelerator.state, "device_mesh", None), "dp_replicate", "dp_shard")


def has_schedule(scheduler: Any) -> bool:
    """Return whether a scheduler counts steps or epochs. Others react to a metric, and stay local."""
    is_torch = isinstance(scheduler, LRScheduler) and not isinstance(scheduler, ReduceLROnPlateau)
    return is_torch or zero.is_scheduler(scheduler)


class RunBatches:
    """Iterates over `learner.batches(loader)`, epoch after epoch, until the run is over."""

    def __init__(self, learner: Any, loader: Any, accumulation: int) -> None:
        self._learner = learner
        self.loader = loader
        self._accumulation = accumulation
        self._batches = self._draw()

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "loader"), name)

    def __len__(self) -> int:
        return ENDLESS

    def __iter__(self) -> RunBatches:
        return self

    def __next__(self) -> Any:
        return next(self._batches)

    def end_pass(self) -> None:
        """End the loop over the loader. The next batch begins a new one."""
        self._batches.close()
        self._batches = self._draw()

    def _draw(self) -> Generator[Any]:
        while self._learner.running:
            yield from self._learner.batches(self.loader, accumulation=self._accumulation, by=self._learner.divide_by)


def batch_size(batch: Any) -> int | Tensor:
    """Return the tokens of a batch of text without padding, or the examples of any other. Never waits for the GPU."""
    if hasattr(batch, "num_graphs"):  # The batch comes from PyTorch Geometric.
        return int(batch.num_graphs)
    if isinstance(batch, Mapping):
        texts = [key for key, ids in batch.items() if str(key).endswith("input_ids") and isinstance(ids, Tensor)]
        if texts:
            return sum(_tokens(batch[key], batch.get(key.replace("input_ids", "attention_mask"))) for key in texts)
        labels_last = sorted(batch, key=lambda key: "label" in str(key))
        return _size_of_fields([batch[key] for key in labels_last])
    if not isinstance(batch, list | tuple):
        return _size_of_fields([batch, *getattr(batch, "__dict__", {}).values()])
    if all(isinstance(row, str | Mapping) and not _has_arrays(row) for row in batch):  # The rows are not collated.
        return len(batch)
    return _size_of_fields(list(batch))


def _tokens(ids: Tensor, mask: Any) -> int | Tensor:
    return mask.count_nonzero() if isinstance(mask, Tensor) and mask.shape == ids.shape else ids.numel()


def _has_arrays(row: Any) -> bool:
    return isinstance(row, Mapping) and any(getattr(value, "ndim", 0) for value in row.values())


def _size_of_fields(fields: list[Any]) -> int | Tensor:
    """Return the batch size from the first mapping or array among `fields`, or else from the first list.

    A matrix of integers is assumed to hold tokens, so all its entries count.
    """
    for field in fields:
        if isinstance(field, Mapping):
            return batch_size(field)
        if getattr(field, "ndim", 0):
            return field.numel() if field.ndim == 2 and field.dtype in (torch.int32, torch.int64) else len(field)
    return next((len(field) for field in fields if isinstance(field, list | tuple)), 1)
