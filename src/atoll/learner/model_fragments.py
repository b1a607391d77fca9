"""Reads fragments out of the model and writes updates into it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Protocol, TypeAlias, cast

import numpy as np
import torch
from torch import Tensor, nn

from atoll.errors import ConfigError
from atoll.learner.pending_copies import DONE, PendingCopy
from atoll.learner.pytorch.backend import gather, scatter_
from atoll.learner.pytorch.gpu.arithmetic import KEEP, rebase, rebase_buffers
from atoll.learner.pytorch.gpu.fragment_copies import GpuCopies
from atoll.learner.pytorch.local_tensors import LocalTensors
from atoll.learner.pytorch.names import ModelTensors, set_constants
from atoll.tensors import kernels
from atoll.tensors.codec import decode_fragment, encode_fragment
from atoll.tensors.layout import Fragment, Layout, TensorSpec


class Buffers(Protocol):
    """Source of upload and staging buffers, such as protocol.shared_memory.SharedMemory."""

    def upload(self, fragment: int) -> memoryview:
        """Return the upload buffer of a fragment."""

    def staging(self, staging: int, size_bytes: int) -> memoryview:
        """Return the first `size_bytes` of a staging buffer."""


Allocate: TypeAlias = Callable[[int], Tensor]
"""Allocates host memory: uint8 [size]."""


def allocate_for(passes: GpuCopies | None) -> Allocate:
    """Return an allocator. With an accelerator, the device can access the memory."""
    if passes is not None:
        return passes.device.host_memory
    return partial(torch.empty, dtype=torch.uint8, device="cpu")


def check_finite(fragment: Fragment, values: Tensor) -> None:
    """Raise ConfigError with the name of the first tensor that has a NaN or an infinity, which no learner can train."""
    if bool(torch.isfinite(values.sum(dtype=torch.float64))):
        return
    start = 0
    for tensor in (*fragment.parameters.tensors, *fragment.buffers.tensors):
        if not bool(torch.isfinite(values[start : start + tensor.size]).all()):
            raise ConfigError(
                f"parameter {tensor.name!r} has values that are not finite, so this model cannot begin a run; "
                "initialize it, or load a whole checkpoint"
            )
        start += tensor.size


def upload_of(buffers: Buffers, fragment: int) -> Tensor:
    """Return the upload buffer as uint8."""
    return torch.frombuffer(buffers.upload(fragment), dtype=torch.uint8)


def staging_of(buffers: Buffers, fragment: Fragment, staging: int, payload: str) -> Tensor:
    """Return a staged update as uint8."""
    return torch.frombuffer(buffers.staging(staging, fragment.payload_bytes(payload)), dtype=torch.uint8)


class ModelFragments:
    """Moves fragments between a model and buffers.

    Per fragment it keeps the anchor A, the bits as received. The fragment's upload buffer keeps what was sent until the
    contribution is settled. Buffers of the model (R29) travel as they are, not as differences, so that their average is
    one of real statistics, whatever anchors the learners had.

    passes: copies for a model on an accelerator. What `begin_capture` and `begin_apply` start then runs beside
    training.
    """

    def __init__(
        self, model: nn.Module, layout: Layout, payload: str, buffers: Buffers, passes: GpuCopies | None = None
    ) -> None:
        self._model = model
        self._tensors = LocalTensors(model)
        self._layout = layout
        self._payload = payload
        self._buffers = buffers
        self._anchors: dict[int, Tensor] = {}
        self._passes = passes
        self._allocate = allocate_for(passes)
        self.quantized: dict[int, bool] = {}
        """Whether the agent changes the newest contribution of a fragment in the shared buffer (R20)."""

    def _upload(self, fragment: int) -> Tensor:
        return upload_of(self._buffers, fragment)

    def _staging(self, fragment: int, staging: int, payload: str) -> Tensor:
        return staging_of(self._buffers, self._layout.fragments[fragment], staging, payload)

    def _decode(self, raw: Tensor, fragment: int) -> Tensor:
        whole = self._layout.fragments[fragment]
        return decode_fragment(raw, whole, whole.payload_of(len(raw), self._payload))

    def _encode(self, flat: Tensor, fragment: int, out: Tensor) -> None:
        encode_fragment(flat, self._layout.fragments[fragment], self._payload, out)

    @property
    def sizes(self) -> tuple[int, ...]:
        """Number of trained values per fragment."""
        return self._layout.fragment_sizes

    def move_any(self, tensors: Iterable[Tensor]) -> bool:
        """Whether one of the tensors is the same object as a tensor of these fragments."""
        theirs = {id(tensor) for tensor in tensors}
        ours = ModelTensors(self._model)
        return any(id(ours.get(spec.name)) in theirs for spec in self._layout.tensors())

    @property
    def anchored(self) -> set[int]:
        """Fragments that have an anchor, because their first parameters have arrived."""
        return set(self._anchors)

    def refresh(self) -> None:
        """Look up the model's tensors again, because the script may have replaced some."""
        self._tensors.refresh()

    def _keep(self, fragment: int, raw: Tensor) -> None:
        """Store a payload as the anchor."""
        held = self._anchors.get(fragment)
        if held is None or len(held) != len(raw):
            held = self._anchors[fragment] = self._allocate(len(raw))
        held.copy_(raw)

    def anchor(self, fragment: int) -> Tensor:
        """Return the anchor of a fragment: fp32 [P] on the CPU."""
        return self._decode(self._anchors[fragment], fragment)

    def theta(self, fragment: int) -> Tensor:
        """Return the current values of a fragment: fp32 [P] on the CPU."""
        self._tensors.refresh()
        whole = self._layout.fragments[fragment]
        parts = [self._gathered(part) for part in (whole.parameters, whole.buffers) if part.tensors]
        return parts[0] if len(parts) == 1 else torch.cat([torch.empty(0, dtype=torch.float32, device="cpu"), *parts])

    def _gathered(self, part: Fragment) -> Tensor:
        return gather(self._tensors, part).to("cpu")

    def _write(self, fragment: int, flat: Tensor) -> None:
        self._tensors.refresh()
        whole, start = self._layout.fragments[fragment], 0
        for part in (whole.parameters, whole.buffers):
            if part.tensors:
                scatter_(self._tensors, part, flat[start : start + part.size])
            start += part.size

    # ------------------------------------------------------------ fused passes over parameters

    def _in_place(self, spec: TensorSpec) -> np.ndarray | None:
        """Return a parameter's own memory as fp32 [n] for the compiled kernels. None: it must be copied."""
        found = self._tensors.get(spec.name)
        if found is None or type(found) not in (nn.Parameter, Tensor) or tuple(found.shape) != spec.whole.shape:
            return None
        if found.device.type != "cpu" or found.dtype != torch.float32 or not found.is_contiguous():
            return None
        return cast(np.ndarray, found.detach().view(-1).numpy()[spec.start : spec.start + spec.size])

    def _each(self, fragment: int, work: Callable[[np.ndarray, slice], None], *, write: bool) -> None:
        """Call `work(theta, at)` for a fragment's parameters: per tensor in place if possible, otherwise on a copy.

        Many small tensors are copied too, because calls would cost more than their bytes.

        at: the place of theta in the fragment's flat values, and so in every payload. write: `work` changes theta.
        """
        self._tensors.refresh()
        part = self._layout.fragments[fragment].parameters
        small = part.has_small_tensors
        rows = [] if small else [(spec, start, stop, self._in_place(spec)) for spec, start, stop in part.offsets()]
        if not small and all(theta is not None for _, _, _, theta in rows):
            for spec, start, stop, theta in rows:
                assert theta is not None
                work(theta, slice(start, stop))
                if write:
                    self._tensors[spec.name].detach().view(-1)[:0].zero_()  # so that autograd knows of it
            return
        flat = self._gathered(part)
        work(flat.numpy(), slice(0, part.size))
        if write:
            scatter_(self._tensors, part, flat)

    def _values(self, raw: Tensor, fragment: int) -> np.ndarray:
        """Return the parameters of a payload as an array for the compiled kernels."""
        size = self._layout.fragments[fragment].parameters.payload_bytes(self._payload)
        return cast(np.ndarray, raw[:size].numpy().view(np.uint16 if self._payload == "bf16" else np.float32))

    def _statistics(self, raw: Tensor, fragment: int) -> Tensor:
        """Return the buffers of a payload (R29): fp32, often none."""
        size = self._layout.fragments[fragment].parameters.payload_bytes(self._payload)
        return raw[size:].clone().view(torch.float32)

    # ------------------------------------------------------------ capture, take, revert

    def capture(self, fragment: int) -> None:
        """Write encode(theta - A), and the buffers as they are, into the upload buffer."""
        upload, anchor = self._upload(fragment), self._anchors[fragment]
        sent, held = self._values(upload, fragment), self._values(anchor, fragment)
        self._each(fragment, lambda theta, at: kernels.capture(theta, held[at], sent[at]), write=False)
        buffers = self._layout.fragments[fragment].buffers
        if buffers.tensors:
            upload[sent.nbytes :] = self._gathered(buffers).view(torch.uint8)

    def begin_capture(self, fragment: int) -> PendingCopy:
        """Start a capture of the fragment as it is now."""
        if self._passes is None:
            self.capture(fragment)
            return DONE
        self._tensors.refresh()
        whole, anchor, upload = self._layout.fragments[fragment], self._anchors[fragment], self._upload(fragment)
        return self._passes.capture(self._tensors, whole, anchor, upload)

    def capture_seed(self, *, anchors: bool, check: bool = True) -> tuple[int, ...]:
        """Write version 0 (theta of every fragment, or its anchor) into the upload buffers. Returns the sizes in
        bytes."""
        sizes = []
        for fragment in (each for each in self._layout.fragments if each.tensors):
            buffer, index = self._upload(fragment.index), fragment.index
            values = self.anchor(index) if anchors else self.theta(index)
            if check:
                check_finite(fragment, values)
            self._encode(values, index, buffer)
            sizes.append(len(buffer))
        return tuple(sizes)

    def apply(self, fragment: int, staging: int, how: str, *, subtract_sent: bool, exact: bool = False) -> None:
        """Apply the update at `staging` and make it the anchor. The arguments are those of ApplyUpdate."""
        raw = self._staging(fragment, staging, "fp32" if exact else self._payload)
        if how in KEEP and len(raw) != len(self._anchors[fragment]):
            self._apply_exact(fragment, raw, subtract_sent=subtract_sent)
            return
        if how not in KEEP:
            self._write(fragment, self._decode(raw, fragment))
            self._keep(fragment, raw)
            return
        anchor, update = self._anchors[fragment], self._values(raw, fragment)
        sent = self._upload(fragment) if subtract_sent else None
        self._rebase_buffers(fragment, raw, anchor if sent is None else sent)
        held, less = self._values(anchor, fragment), None if sent is None else self._values(sent, fragment)

        def apply(theta: np.ndarray, at: slice) -> None:
            kernels.rebase(theta, held[at], update[at], None if less is None else less[at], KEEP[how])

        self._each(fragment, apply, write=True)

    def begin_apply(
        self, fragment: int, staging: int, how: str, *, subtract_sent: bool, exact: bool = False
    ) -> PendingCopy:
        """Start applying an update. The model changes when the copy ends."""
        if self._passes is None or how == "adopt" or exact:  # first and last parameters: nobody trains meanwhile
            return PendingCopy(
                None, partial(self.apply, fragment, staging, how, subtract_sent=subtract_sent, exact=exact)
            )
        self._tensors.refresh()
        raw, sent = self._staging(fragment, staging, self._payload), self._upload(fragment) if subtract_sent else None
        whole, anchor = self._layout.fragments[fragment], self._anchors[fragment]
        return self._passes.apply(self._tensors, whole, raw, anchor, sent, how=how)

    def _apply_exact(self, fragment: int, raw: Tensor, *, subtract_sent: bool) -> None:
        """Apply the last update of the run, which is in fp32 (R22), by rebase."""
        cut, fresh, anchor = (
            self._layout.fragments[fragment].parameters.size,
            self._decode(raw, fragment),
            self.anchor(fragment),
        )
        theta, sent = self.theta(fragment), self._decode(self._upload(fragment), fragment) if subtract_sent else None
        rebased = rebase(theta[:cut], anchor[:cut], fresh[:cut], None if sent is None else sent[:cut])
        self._write(fragment, torch.cat((rebased, fresh[cut:])))
        self._anchors[fragment] = raw.clone()

    def _rebase_buffers(self, fragment: int, raw: Tensor, base: Tensor) -> None:
        """Continue the model's buffers from their current values. base: the payload to compare them with."""
        part = self._layout.fragments[fragment].buffers
        if part.tensors:
            theta, fresh = self._gathered(part), self._statistics(raw, fragment)
            moved = rebase_buffers(theta, self._statistics(base, fragment), fresh)
            scatter_(self._tensors, part, moved)
            size = self._values(raw, fragment).nbytes
            self._anchors[fragment][size:] = raw[size:]

    def revert(self, fragment: int) -> None:
        """Reset the fragment to its anchor: a contribution was refused."""
        self._write(fragment, self.anchor(fragment))

    def set_constants(self, values: Mapping[str, bytes]) -> None:
        """Write the integer tensors of version 0 into the model."""
        set_constants(self._tensors, values)
