"""Keeps the anchors, captures contributions and applies updates, for a model of any framework.

A learner holds two versions of each fragment: theta, which it trains, and the anchor, exactly as received. The
arithmetic here runs on the host and blocks training. This *plain* path works on every device.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Protocol, assert_never

import ml_dtypes  # noqa: F401  (the codec would import it during the join, while the syncer waits)
import numpy as np

from atoll.errors import ConfigError, RunError
from atoll.learner.action_executor import DONE, Event, PendingCopy
from atoll.learner.backend import ModelBackend
from atoll.learner.machine.events import KEEP, ApplyUpdate, Capture, CaptureSeed, CopyOut, ModelAction, Revert
from atoll.tensors import kernels
from atoll.tensors.bits import PLAIN
from atoll.tensors.codec import decode_fragment, encode_fragment, split_payload
from atoll.tensors.layout import Fragment, Layout

READ_BACK_VALUES = 65_536
"""Size of the sample that is compared after a fragment's first parameters were written."""


class Buffers(Protocol):
    """Source of upload buffers and inboxes, such as protocol.shared_memory.SharedMemory."""

    def upload(self, fragment: int) -> memoryview:
        """Return the upload buffer of a fragment."""

    def inbox(self, inbox: int, size_bytes: int) -> memoryview:
        """Return the first `size_bytes` of an inbox."""

    def copy(self, fragment: int, size_bytes: int) -> memoryview:
        """Return the first `size_bytes` of a fragment's copy buffer."""


class FastCopies(Protocol):
    """Copies that run beside training, with the same bits as the plain path. All arrays are payloads, as uint8."""

    def allocate(self, size_bytes: int) -> np.ndarray:
        """Return host memory that the device can access."""

    def supports(self, fragment: Fragment) -> bool:
        """Return whether all tensors of the fragment are on the device."""

    def capture(self, fragment: Fragment, anchor: np.ndarray, upload: np.ndarray) -> PendingCopy:
        """Start `ModelFragments.capture`."""

    def apply(
        self, fragment: Fragment, update: np.ndarray, anchor: np.ndarray, sent: np.ndarray | None, how: str
    ) -> PendingCopy:
        """Start `ModelFragments.apply`. The model changes when the copy ends."""


def host_memory(fast: FastCopies | None, size_bytes: int) -> np.ndarray:
    """Allocate uint8 [size_bytes] that these copies can use."""
    return np.zeros(size_bytes, dtype=np.uint8) if fast is None else fast.allocate(size_bytes)


class LocalBuffers:
    """Buffers in this process's own memory, allocated at their first use."""

    def __init__(self, layout: Layout, payload: str, fast: FastCopies | None = None) -> None:
        self._upload_bytes = layout.payload_sizes(payload)
        self._inbox_bytes = max(layout.payload_sizes("fp32"))
        self._fast = fast
        self._uploads: dict[int, np.ndarray] = {}
        self._inbox: dict[int, np.ndarray] = {}

    def upload(self, fragment: int) -> memoryview:
        if fragment not in self._uploads:
            self._uploads[fragment] = host_memory(self._fast, self._upload_bytes[fragment])
        return self._uploads[fragment].data

    def free(self, fragment: int, inbox: int) -> None:
        """Free an upload buffer and an inbox."""
        self._uploads.pop(fragment, None)
        self._inbox.pop(inbox, None)

    def inbox(self, inbox: int, size_bytes: int) -> memoryview:
        if inbox not in self._inbox:
            self._inbox[inbox] = host_memory(self._fast, self._inbox_bytes)
        return self._inbox[inbox].data[:size_bytes]

    def copy(self, fragment: int, size_bytes: int) -> memoryview:
        return host_memory(None, size_bytes).data


def upload_of(buffers: Buffers, fragment: int) -> np.ndarray:
    """Return the upload buffer as uint8."""
    return np.frombuffer(buffers.upload(fragment), dtype=np.uint8)


def inbox_of(buffers: Buffers, fragment: Fragment, inbox: int, payload: str) -> np.ndarray:
    """Return the update in an inbox as uint8."""
    return np.frombuffer(buffers.inbox(inbox, fragment.payload_bytes(payload)), dtype=np.uint8)


def copy_of(buffers: Buffers, fragment: Fragment, payload: str) -> np.ndarray:
    """Return the copy buffer as uint8."""
    return np.frombuffer(buffers.copy(fragment.index, fragment.payload_bytes(payload)), dtype=np.uint8)


class ModelFragments:
    """Moves fragments between a model and the upload buffers and inboxes.

    The upload buffer keeps a contribution until it is settled. The model's own buffers travel as values, not as
    differences, so that their average is a valid statistic whatever anchors the learners had (R29).
    """

    def __init__(
        self, backend: ModelBackend, layout: Layout, payload: str, buffers: Buffers, fast: FastCopies | None = None
    ) -> None:
        self._backend = backend
        self._layout = layout
        self._payload = payload
        self._buffers = buffers
        self._fast = fast
        self._anchors: dict[int, np.ndarray] = {}
        self._anchor_written: dict[int, Event | None] = {}
        self.fetches_sent: dict[int, bool] = {}
        """Whether the sent values must be read back from the agent's buffer, because the agent quantizes them there."""

    def begin(self, action: ModelAction) -> PendingCopy:
        """Start an action of the state machine."""
        match action:
            case Capture(announce):
                self.fetches_sent[announce.fragment] = announce.bits != PLAIN
                return self.begin_capture(announce.fragment)
            case ApplyUpdate(fragment, _, inbox, how, subtract_sent, exact):
                return self.begin_apply(fragment, inbox, how, subtract_sent=subtract_sent, exact=exact)
            case Revert():
                self.revert(action.fragment)
            case CaptureSeed():
                self.capture_seed(check=action.check)
            case CopyOut():
                self.copy_out(action)
            case _:
                assert_never(action)
        return DONE

    def begin_capture(self, fragment: int) -> PendingCopy:
        """Start a capture of the fragment as it is now."""
        whole = self._layout.fragments[fragment]
        if self._fast is not None and self._fast.supports(whole):
            return self._fast.capture(whole, self._anchors[fragment], self._upload(fragment))
        self.capture(fragment)
        return DONE

    def begin_apply(
        self, fragment: int, inbox: int, how: str, *, subtract_sent: bool, exact: bool = False
    ) -> PendingCopy:
        """Start applying an update. The model changes when the copy ends."""
        return self._prepare_apply(fragment, inbox, how, subtract_sent=subtract_sent, exact=exact)()

    def _prepare_apply(
        self, fragment: int, inbox: int, how: str, *, subtract_sent: bool, exact: bool
    ) -> Callable[[], PendingCopy]:
        """Return what starts an update. It does not look at the model, so it may run at a later step boundary."""
        whole = self._layout.fragments[fragment]
        is_training = how != "adopt" and not exact
        if self._fast is None or not is_training or not self._fast.supports(whole):
            apply = partial(self.apply, fragment, inbox, how, subtract_sent=subtract_sent, exact=exact)
            return partial(PendingCopy, None, apply)
        raw = self._inbox(fragment, inbox, self._payload)
        sent = self._upload(fragment) if subtract_sent else None
        return partial(self._begin_fast_apply, whole, raw, sent, how)

    def _begin_fast_apply(self, whole: Fragment, raw: np.ndarray, sent: np.ndarray | None, how: str) -> PendingCopy:
        assert self._fast is not None
        copy = self._fast.apply(whole, raw, self._anchors[whole.index], sent, how)
        self._anchor_written[whole.index] = copy.event
        return copy

    # ------------------------------------------------------------ the plain path

    def capture(self, fragment: int) -> None:
        """Write encode(theta - anchor), and the model's buffers, into the upload buffer."""
        whole = self._layout.fragments[fragment]
        sent, sent_buffers = self._split(self._upload(fragment), whole)
        anchor, _ = self._split(self._raw_anchor(fragment), whole)
        self._visit(whole.parameters, lambda theta, at: kernels.capture(theta, anchor[at], sent[at]), write=False)
        if whole.buffers.tensors:
            sent_buffers[:] = self._backend.read(whole.buffers)

    def capture_seed(self, *, check: bool = True, after_each: Callable[[], None] = lambda: None) -> None:
        """Write every fragment into its upload buffer, as version 0. check: as in CaptureSeed."""
        for fragment in self._layout.fragments:
            self._seed(fragment, check=check)
            after_each()

    def _seed(self, fragment: Fragment, *, check: bool) -> None:
        values = self.theta(fragment.index)
        if check:
            _check_finite(fragment, values)
        encode_fragment(values, fragment, self._payload, self._upload(fragment.index))

    def copy_out(self, action: CopyOut) -> None:
        """Write a fragment's anchor or theta into its copy buffer."""
        self._encode(action)

    def _encode(self, action: CopyOut) -> np.ndarray:
        whole = self._layout.fragments[action.fragment]
        values = self.anchor(whole.index) if action.anchor else self.theta(whole.index)
        return encode_fragment(values, whole, action.payload, copy_of(self._buffers, whole, action.payload))

    def apply(self, fragment: int, inbox: int, how: str, *, subtract_sent: bool, exact: bool = False) -> None:
        """Apply the update in an inbox and make it the anchor (R7). The arguments are those of ApplyUpdate."""
        whole = self._layout.fragments[fragment]
        raw = self._inbox(fragment, inbox, "fp32" if exact else self._payload)
        sent = self._upload(fragment) if subtract_sent else None
        if how in KEEP and len(raw) == len(self._anchors[fragment]):
            self._rebase(whole, raw, sent, KEEP[how])
            return
        self._write(whole, raw, self._unmerged(whole, sent) if how in KEEP else None)
        if fragment not in self._anchors or len(self._raw_anchor(fragment)) != len(raw):
            self._anchors[fragment] = host_memory(None if exact else self._fast, len(raw))
        self._anchors[fragment][:] = raw

    def _unmerged(self, whole: Fragment, sent: np.ndarray | None) -> np.ndarray:
        """Return theta - anchor - sent. The kernels need one format, but a run's last update is in fp32."""
        rest = self.theta(whole.index)
        rest -= self.anchor(whole.index)
        rest -= 0 if sent is None else self._decode(sent, whole)
        return rest[: whole.parameters.size]

    def _write(self, whole: Fragment, raw: np.ndarray, unmerged: np.ndarray | None) -> None:
        values = self._decode(raw, whole)
        if unmerged is not None:
            values[: len(unmerged)] += unmerged
        self._backend.write(whole, values)
        if whole.index not in self._anchors:
            self._check_written(whole, values)

    def revert(self, fragment: int) -> None:
        """Reset the fragment to its anchor."""
        self._backend.write(self._layout.fragments[fragment], self.anchor(fragment))

    def _rebase(self, whole: Fragment, raw: np.ndarray, sent: np.ndarray | None, keep: float) -> None:
        update, new_buffers = self._split(raw, whole)
        anchor, anchor_buffers = self._split(self._raw_anchor(whole.index), whole)
        merged, base_buffers = (None, anchor_buffers) if sent is None else self._split(sent, whole)

        def rebase(theta: np.ndarray, at: slice) -> None:
            kernels.rebase(theta, anchor[at], update[at], None if merged is None else merged[at], keep)

        def rebase_buffers(theta: np.ndarray, at: slice) -> None:
            # The result stays between two valid statistics, because a sum of differences could make a variance
            # negative.
            new = new_buffers[at]
            np.clip(new + (theta - base_buffers[at]), np.minimum(new, theta), np.maximum(new, theta), out=theta)

        self._visit(whole.parameters, rebase, write=True)
        self._visit(whole.buffers, rebase_buffers, write=True)
        anchor_buffers[:] = new_buffers

    def _visit(self, part: Fragment, work: Callable[[np.ndarray, slice], None], *, write: bool) -> None:
        """Call `work(theta, position in the part)` on the model's own memory if possible, otherwise on a copy."""
        views = self._backend.views(part, write=write) if part.tensors else []
        if views is not None:
            for view, (_, start, stop) in zip(views, part.offsets(), strict=True):
                work(view, slice(start, stop))
            return
        values = self._read(part)
        work(values, slice(0, part.size))
        if write:
            self._backend.write(part, values)

    def _check_written(self, fragment: Fragment, values: np.ndarray) -> None:
        """Raise RunError unless the model holds these values, up to the rounding of its dtypes."""
        stride = fragment.size // READ_BACK_VALUES | 1
        equal = np.isclose(self._read(fragment)[::stride], values[::stride], rtol=2**-7, atol=1e-4)
        if not equal.all():
            raise RunError(
                f"tensor {_name_at(fragment, int(equal.argmin()) * stride)!r} does not hold the run's values after "
                "they were copied into it; use a plain float32 tensor, or report this with the output of `atoll doctor`"
            )

    # ------------------------------------------------------------ values and payloads

    @property
    def anchored(self) -> set[int]:
        """Fragments whose first parameters have arrived."""
        return set(self._anchors)

    def anchor(self, fragment: int) -> np.ndarray:
        """Return a copy of a fragment's anchor, fp32 [size]."""
        return self._decode(self._raw_anchor(fragment), self._layout.fragments[fragment])

    def theta(self, fragment: int) -> np.ndarray:
        """Return a copy of a fragment's current values, fp32 [size]."""
        return self._read(self._layout.fragments[fragment])

    def _read(self, part: Fragment) -> np.ndarray:
        values = self._backend.read(part)
        if values.dtype != np.float32 or values.shape != (part.size,):  # the kernels would write out of bounds
            raise TypeError(f"ModelBackend.read returned {values.dtype}{list(values.shape)}, not float32[{part.size}]")
        return values

    def _raw_anchor(self, fragment: int) -> np.ndarray:
        """Return an anchor's bytes once the device has finished writing them."""
        if (event := self._anchor_written.pop(fragment, None)) is not None:
            event.synchronize()
        return self._anchors[fragment]

    def _upload(self, fragment: int) -> np.ndarray:
        return upload_of(self._buffers, fragment)

    def _inbox(self, fragment: int, inbox: int, payload: str) -> np.ndarray:
        return inbox_of(self._buffers, self._layout.fragments[fragment], inbox, payload)

    def _decode(self, raw: np.ndarray, fragment: Fragment) -> np.ndarray:
        return decode_fragment(raw, fragment, fragment.payload_of(len(raw), self._payload))

    def _split(self, raw: np.ndarray, fragment: Fragment) -> tuple[kernels.Payload, np.ndarray]:
        parameters, buffers = split_payload(raw, fragment, self._payload)
        return parameters.view(np.uint16) if self._payload == "bf16" else parameters, buffers


def _check_finite(fragment: Fragment, values: np.ndarray) -> None:
    finite = np.isfinite(values)
    if not finite.all():
        raise ConfigError(
            f"parameter {_name_at(fragment, int(finite.argmin()))!r} has values that are not finite, so this model "
            "cannot begin a run; initialize it, or load a whole checkpoint"
        )


def _name_at(fragment: Fragment, position: int) -> str:
    return next(spec.name for spec, _, stop in fragment.offsets() if position < stop)
