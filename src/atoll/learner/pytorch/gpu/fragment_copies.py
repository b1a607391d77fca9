"""Captures fragments and applies updates on the GPU, beside training, within one memory budget.

If the budget has room, a copy gets a buffer on the device. The training stream then only fills or reads that buffer,
and one more stream for each direction does the transfers. Otherwise the training stream does them, piece by piece.

A buffer belongs to the stream that fills it, and is freed once the stream that reads it has finished.
"""

import contextlib
import logging
import threading
from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from atoll.common.units import format_quantity
from atoll.learner.exchange.action_executor import Completion, PendingCopy
from atoll.learner.machine.events import ApplyMode, ApplyUpdate
from atoll.learner.pytorch.flat import PIECE_VALUES, pieces, tensors_of
from atoll.learner.pytorch.gpu.arithmetic import rebase, rebase_buffers
from atoll.learner.pytorch.gpu.streams import Accelerator, DeviceStream
from atoll.learner.pytorch.names import ModelTensors
from atoll.tensors.layout import Fragment

_log = logging.getLogger("atoll")
PAYLOADS = {"bf16": torch.bfloat16, "fp32": torch.float32}
MEASURE_EVERY_STEPS = 8
FIRST_MEASURED_STEP = 2
"""The first step that holds both activations and optimizer state."""
WORKSPACE_SHARE = 0.25
"""Largest share of the budget for the temporary tensors of the arithmetic."""
WORKSPACE_BYTES_PER_VALUE = 64
"""Upper bound for the temporary tensors of a piece, on both streams together."""


class FragmentPiece(NamedTuple):
    """Some consecutive values of a fragment."""

    theta: Tensor
    """A view into the model or into a snapshot."""
    span: slice
    """Its bytes in a payload."""
    dtype: torch.dtype
    """Its format in a payload."""
    is_parameter: bool

    def load(self, payload: Tensor) -> Tensor:
        """Return this piece's values from a payload, as a tensor on the device. The payload may be on the host."""
        raw = payload[self.span]
        # fp32 buffers are misaligned after an odd number of bf16 values.
        misaligned = raw.storage_offset() % self.dtype.itemsize != 0
        on_device = raw.to(self.theta.device, non_blocking=not self.theta.is_cpu, copy=misaligned)
        return on_device.view(self.dtype).view(self.theta.shape)

    def store(self, payload: Tensor, values: Tensor) -> None:
        """Write values into a payload."""
        raw = values.to(self.dtype).reshape(-1).view(torch.uint8)
        payload[self.span].copy_(raw, non_blocking=True)


class GpuCopies:
    """The `FastCopies` of a model on one GPU. All copies together take at most `budget_bytes` of its memory.

    With a `spare_share`, the buffers also stay below that share of the memory that training leaves unused.
    """

    def __init__(
        self,
        accelerator: Accelerator,
        tensors: ModelTensors,
        payload: str,
        budget_bytes: int,
        spare_share: float | None = None,
    ) -> None:
        self.budget_bytes = budget_bytes
        self.piece_values = min(PIECE_VALUES, int(WORKSPACE_SHARE * budget_bytes) // WORKSPACE_BYTES_PER_VALUE)
        self._used_bytes = WORKSPACE_BYTES_PER_VALUE * self.piece_values
        self._spare_share = spare_share
        self._steps = 0
        self._limit_bytes = budget_bytes if spare_share is None else 0
        """Limit on `_used_bytes`. No buffers are allowed until the spare memory has been measured."""
        self._has_reported_shortage = False
        self._accelerator = accelerator
        self._training = accelerator.training
        self._outbound = accelerator.outbound
        self._inbound = accelerator.inbound
        self._retired: list[tuple[Completion, list[Tensor]]] = []
        """Buffers that are free once their event has completed."""
        self._budget_lock = threading.Lock()
        self._tensors = tensors
        self._dtype = PAYLOADS[payload]

    def after_step(self) -> None:
        """Measure the spare memory from time to time, because buffers stay allocated during the next step."""
        self._free_retired()
        self._steps += 1
        if self._spare_share is not None and self._steps % MEASURE_EVERY_STEPS == FIRST_MEASURED_STEP:
            self._limit_bytes = min(self.budget_bytes, int(self._spare_share * self._accelerator.free_bytes()))

    def close(self) -> None:
        """Free all buffers, which the script may need for its evaluation."""
        for event, _ in self._retired:
            with contextlib.suppress(RuntimeError):  # The device may have failed.
                event.synchronize()
        self._retired = []

    def allocate(self, size_bytes: int) -> np.ndarray:
        return self._accelerator.host_memory(size_bytes)

    def pin(self, memory: memoryview) -> None:
        self._accelerator.pin(memory)

    def supports(self, fragment: Fragment) -> bool:
        return all(tensor.device == self._accelerator.device for tensor in tensors_of(self._tensors, fragment))

    def capture(self, fragment: Fragment, anchor: np.ndarray, upload: np.ndarray) -> PendingCopy:
        """Snapshot the fragment, and encode it in the background. Without memory, encode on the training stream."""
        model = list(self._pieces(fragment))
        encode = partial(_encode, anchor=torch.from_numpy(anchor), upload=torch.from_numpy(upload))
        buffers = self._reserve(self._training, 1, fragment.size * torch.float32.itemsize)
        if not buffers:
            self._training.do(partial(encode, model))
            return PendingCopy(self._training.record(), lambda: None)
        flat = buffers[0].view(torch.float32).split([piece.theta.numel() for piece in model])
        snapshot = [piece._replace(theta=own.view(piece.theta.shape)) for piece, own in zip(model, flat, strict=True)]
        self._training.do(partial(_copy, [piece.theta for piece in snapshot], [piece.theta for piece in model]))
        self._outbound.wait(self._training.record())
        self._outbound.do(partial(encode, snapshot))
        encoded = self._outbound.record()
        self._retire(buffers, after=encoded)
        return PendingCopy(encoded, lambda: None)

    def apply(
        self,
        fragment: Fragment,
        update: np.ndarray,
        anchor: np.ndarray,
        sent: np.ndarray | None,
        action: ApplyUpdate,
        *,
        store_anchor: bool = True,
    ) -> PendingCopy:
        """Move the payloads to the device in the background, if memory allows. The model changes when the copy ends."""
        on_host = [torch.from_numpy(raw) for raw in (update, anchor, sent) if raw is not None]
        buffers = self._reserve(self._inbound, len(on_host), len(update))
        if not buffers:
            return PendingCopy(None, partial(self._apply_now, fragment, on_host, action, store_anchor=store_anchor))
        self._inbound.do(partial(_copy, buffers, on_host))
        if store_anchor:  # The device writes the update back as the new anchor, which saves the host a copy.
            host_anchor = on_host[1]
            self._inbound.do(partial(_copy, [host_anchor], [buffers[0]]))
        arrived = self._inbound.record()

        def end() -> None:
            self._training.wait(arrived)
            self._training.do(partial(_update, list(self._pieces(fragment)), action, *buffers))
            self._retire(buffers, after=self._training.record())

        return PendingCopy(arrived, end)

    def _apply_now(self, fragment: Fragment, on_host: list[Tensor], action: ApplyUpdate, *, store_anchor: bool) -> None:
        self._training.do(partial(_update, list(self._pieces(fragment)), action, *on_host, store_anchor=store_anchor))
        self._training.record().synchronize()  # The inbox is reused after this.

    def _pieces(self, fragment: Fragment) -> Iterator[FragmentPiece]:
        start = 0
        for part, dtype in ((fragment.parameters, self._dtype), (fragment.buffers, torch.float32)):
            for theta in pieces(tensors_of(self._tensors, part), self.piece_values):
                stop = start + theta.numel() * dtype.itemsize
                yield FragmentPiece(theta, slice(start, stop), dtype, part is fragment.parameters)
                start = stop

    def _reserve(self, stream: DeviceStream, count: int, size_bytes: int) -> list[Tensor]:
        """Return `count` buffers on the device, or none if the budget or the device has no room."""
        self._free_retired()
        with self._budget_lock:
            if self._used_bytes + count * size_bytes > self._limit_bytes:
                self._report_shortage(count * size_bytes)
                return []
            try:
                buffers = [stream.allocate(size_bytes) for _ in range(count)]
            except torch.cuda.OutOfMemoryError:
                return []
            self._used_bytes += count * size_bytes
            return buffers

    def _report_shortage(self, needed_bytes: int) -> None:
        """Warn once if Atoll's own limit is too small for even one copy."""
        least_bytes = WORKSPACE_BYTES_PER_VALUE * self.piece_values + needed_bytes
        is_measured = self._spare_share is not None and self._steps >= FIRST_MEASURED_STEP
        if is_measured and least_bytes > self._limit_bytes and not self._has_reported_shortage:
            self._has_reported_shortage = True
            _log.warning(
                "training waits for Atoll's copies, because the GPU can spare only %s of the %s that one needs; lower "
                "the micro-batch, or allow more with --gpu-buffer-limit",
                format_quantity(self._limit_bytes, "size"),
                format_quantity(least_bytes, "size"),
            )

    def _retire(self, buffers: list[Tensor], *, after: Completion) -> None:
        with self._budget_lock:
            self._retired.append((after, buffers))

    def _free_retired(self) -> None:
        with self._budget_lock:
            for event, buffers in self._retired:
                if event.query():
                    self._used_bytes -= sum(map(len, buffers))
                    buffers.clear()
            self._retired = [(event, buffers) for event, buffers in self._retired if buffers]


def _copy(targets: list[Tensor], sources: list[Tensor]) -> None:
    for target, source in zip(targets, sources, strict=True):
        target.copy_(source, non_blocking=True)


def _encode(model: list[FragmentPiece], anchor: Tensor, upload: Tensor) -> None:
    """Write theta - anchor for parameters, and the plain values for buffers, into `upload`."""
    for piece in model:
        theta = piece.theta.float()
        piece.store(upload, theta - piece.load(anchor) if piece.is_parameter else theta)


def _update(
    model: list[FragmentPiece],
    action: ApplyUpdate,
    update: Tensor,
    anchor: Tensor,
    sent: Tensor | None = None,
    *,
    store_anchor: bool = False,
) -> None:
    """Apply an update to the model piece by piece. With `store_anchor`, also write the update into `anchor`."""
    for piece in model:
        theta = piece.theta
        new = piece.load(update)
        if action.mode is ApplyMode.OVERWRITE:
            theta.copy_(new)
        elif piece.is_parameter:
            merged = None if sent is None else piece.load(sent)
            theta.copy_(rebase(theta.float(), piece.load(anchor), new, merged, action.kept_share))
        else:
            base = piece.load(anchor if sent is None else sent)
            theta.copy_(rebase_buffers(theta.float(), base, new))
        if store_anchor:
            piece.store(anchor, new)
