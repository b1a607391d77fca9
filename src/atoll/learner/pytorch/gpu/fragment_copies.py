"""Captures a fragment and applies an update on the GPU, beside training.

On the training stream, a capture copies the fragment once within the device, and an update changes it once. The
transfers to and from host memory and the arithmetic of a capture run on a second stream. Temporary tensors belong to
the training stream, so their memory is free again as soon as their last use was queued.

The same operations in the same order give the same bits as on a CPU.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial

import torch
from torch import Tensor, nn

from atoll.learner.pending_copies import PendingCopy
from atoll.learner.pytorch.backend import RUN_VALUES, change_some, gather_some
from atoll.learner.pytorch.gpu.arithmetic import KEEP, displacement, overwrite, rebase, rebase_buffers
from atoll.learner.pytorch.gpu.streams import Accelerator, Event, accelerator_of
from atoll.learner.pytorch.local_tensors import local_of
from atoll.protocol.shared_memory import SharedMemory
from atoll.tensors.codec import PAYLOADS
from atoll.tensors.layout import Fragment

SNAPSHOT = "1 GiB"
SNAPSHOT_BYTES = 1024**3
"""GPU memory that a capture or an update may take. Training waits while larger fragments are copied in parts."""
Piece = tuple[int, int]
"""(start, stop)"""


def pieces(size: int, most: int) -> list[Piece]:
    """Split `size` values into parts of at most `most`. Returns one empty part for size 0."""
    return [(start, min(start + most, size)) for start in range(0, size, max(1, most))] or [(0, 0)]


class GpuCopies:
    """Copies for one model on one device. Payloads are in host memory that the device can access."""

    def __init__(self, device: Accelerator, payload: str, snapshot_bytes: int = SNAPSHOT_BYTES) -> None:
        self.device = device
        self.dtype = PAYLOADS[payload]
        self.snapshot_bytes = snapshot_bytes

    def values(self, raw: Tensor, fragment: Fragment) -> Tensor:
        """Return the parameters of a payload."""
        return raw[: fragment.parameters.size * self.dtype.itemsize].view(self.dtype)

    def statistics(self, raw: Tensor, fragment: Fragment) -> Tensor:
        """Return the buffers of a payload (R29) as bytes, because they may start at any address."""
        return raw[fragment.parameters.size * self.dtype.itemsize :]

    def empty(self, size: int, dtype: torch.dtype) -> Tensor:
        """Allocate on the device, for the training stream."""
        return torch.empty(size, dtype=dtype, device=self.device.device)

    def after_training(self, *work: Callable[[], object]) -> Event:
        """Queue work on the copy stream, behind everything that the training stream has been given so far."""
        self.device.side.wait(self.device.training.mark())
        for each in work:
            self.device.side.do(each)
        return self.device.side.mark()

    def capture(self, tensors: Mapping[str, Tensor], fragment: Fragment, anchor: Tensor, upload: Tensor) -> PendingCopy:
        """Write encode(theta - anchor), and the buffers as they are, into `upload`."""
        part, training = fragment.parameters, self.device.training
        held, sent = self.values(anchor, fragment), self.values(upload, fragment)
        parts = pieces(part.size, self.snapshot_bytes // torch.float32.itemsize)
        snapshot, statistics = self.empty(parts[0][1], torch.float32), self.empty(fragment.buffers.size, torch.float32)
        training.do(partial(gather_some, tensors, fragment.buffers, 0, statistics))
        mark = self.after_training(partial(copy, self.statistics(upload, fragment), statistics.view(torch.uint8)))
        for start, stop in parts:
            if start:
                training.wait(mark)
            theta = snapshot[: stop - start]
            training.do(partial(gather_some, tensors, part, start, theta))
            mark = self.after_training(partial(send, theta, held[start:stop], sent[start:stop]))
        in_use = [snapshot, statistics]
        return PendingCopy(mark, in_use.clear)

    def apply(
        self, tensors: Mapping[str, Tensor], fragment: Fragment, update: Tensor, anchor: Tensor, sent: Tensor | None, *,
        how: str,
    ) -> PendingCopy:  # fmt: skip
        """Apply `update` to theta as `how` says (overwrite | rebase | damped), and make it the anchor.

        The transfer to the device begins now. The model changes when the copy ends; then `update` and `sent` are free.
        """
        arrival = Arrival(self, tensors, fragment, (update, anchor) if sent is None else (update, anchor, sent), how)
        return PendingCopy(arrival.mark, arrival.end)


class Arrival:
    """An update on its way into the model."""

    def __init__(
        self, passes: GpuCopies, tensors: Mapping[str, Tensor], fragment: Fragment, raw: tuple[Tensor, ...], how: str
    ) -> None:
        """raw: the update, the anchor, and what was sent if the update contains it."""
        self._passes, self._tensors, self._fragment, self._how = passes, tensors, fragment, how
        self._sources = [passes.values(each, fragment) for each in raw]
        most = passes.snapshot_bytes // (len(raw) * passes.dtype.itemsize)
        self._first, *self._rest = pieces(fragment.parameters.size, most)
        self._scratch = [passes.empty(self._first[1], passes.dtype) for _ in raw]
        self._fresh, self._base = (passes.empty(fragment.buffers.size, torch.float32) for _ in range(2))
        update, anchor, base = (passes.statistics(each, fragment) for each in (*raw[:2], raw[-1]))
        passes.after_training(
            partial(copy, self._fresh.view(torch.uint8), update),
            partial(copy, self._base.view(torch.uint8), base),
            partial(copy, anchor, self._fresh.view(torch.uint8)),
        )
        self.mark = self._fetch(*self._first)

    def _fetch(self, start: int, stop: int) -> Event:
        """Overwrite the anchor with the update on the way back from the device, which saves the host a copy."""
        scratch = [target[: stop - start] for target in self._scratch]
        ways = [
            partial(copy, target, source[start:stop]) for target, source in zip(scratch, self._sources, strict=True)
        ]
        return self._passes.after_training(*ways, partial(copy, self._sources[1][start:stop], scratch[0]))

    def end(self) -> None:
        """Change the model, behind the transfer. The caller need not have waited for it."""
        self._passes.device.training.wait(self.mark)
        self._change(self._fragment.parameters, self._first, self._changed)
        for piece in self._rest:
            mark = self._fetch(*piece)
            self._passes.device.training.wait(mark)
            self._change(self._fragment.parameters, piece, self._changed)
            mark.synchronize()  # else the host's memory would be free while it is read
        self._change(self._fragment.buffers, (0, len(self._fresh)), self._changed_statistics)

    def _change(self, part: Fragment, piece: Piece, change: Callable[[Tensor, slice], Tensor]) -> None:
        self._passes.device.training.do(partial(change_some, self._tensors, part, *piece, change))

    def _changed(self, theta: Tensor, at: slice) -> Tensor:
        update, anchor, *sent = (values[at] for values in self._scratch)
        if self._how == "overwrite":
            return overwrite(update)
        return rebase(theta, anchor, update, sent[0] if sent else None, KEEP[self._how])

    def _changed_statistics(self, theta: Tensor, at: slice) -> Tensor:
        fresh, base = self._fresh[at], self._base[at]
        return overwrite(fresh) if self._how == "overwrite" else rebase_buffers(theta, base, fresh)


def copy(target: Tensor, source: Tensor) -> None:
    """Copy between device and host, in the order of the stream."""
    target.copy_(source, non_blocking=True)


def send(theta: Tensor, anchor: Tensor, sent: Tensor) -> None:
    """Write encode(theta - anchor) to `sent`. theta is on the device, the others are in host memory."""
    for start, stop in pieces(len(theta), RUN_VALUES):
        held = anchor[start:stop].to(theta.device, non_blocking=True)
        copy(sent[start:stop], displacement(theta[start:stop], held).to(sent.dtype))


def gpu_copies_of(model: nn.Module, payload: str, memory: SharedMemory | None, snapshot_bytes: int) -> GpuCopies | None:
    """Return the copies for a model on one GPU. None for a model on the CPU or on several devices.

    memory: the shared memory that the GPU must be able to access.
    """
    accelerator = accelerator_of({local_of(parameter).device for parameter in model.parameters()})
    if accelerator is None:
        return None
    if memory is not None:
        accelerator.reach(memory.everything)
    return GpuCopies(accelerator, payload, snapshot_bytes)
