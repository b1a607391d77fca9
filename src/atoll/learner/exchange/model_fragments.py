"""Keeps the anchors, captures contributions and applies updates, for a model of any framework.

A learner holds two versions of each fragment: theta, which it trains, and the anchor, exactly as received.

    capture    sent = theta - anchor
    rebase     theta = update + kept_share * (theta - anchor - sent), and anchor = update

A *payload* is a fragment's values as bytes, in the run's format. The arithmetic here runs on the host and blocks
training. This *plain* path works on every device; `FastCopies` replaces it where a device has something better.
"""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple, Protocol, assert_never

import ml_dtypes  # noqa: F401  (the codec would import it during the join, while the syncer waits)
import numpy as np

from atoll.errors import ConfigError, RunError
from atoll.learner.backend import ModelBackend
from atoll.learner.exchange.action_executor import DONE, Completion, PendingCopy
from atoll.learner.exchange.fragment_parts import parts_of
from atoll.learner.machine.events import ApplyMode, ApplyUpdate, Capture, CaptureSeed, CopyOut, ModelAction, Revert
from atoll.tensors import kernels
from atoll.tensors.bits import PLAIN
from atoll.tensors.codec import decode_fragment, encode_fragment, split_payload
from atoll.tensors.layout import Fragment, Layout

READ_BACK_VALUES = 65_536
"""Size of the sample that is compared after a fragment's first parameters were written."""


class TransferBuffers(Protocol):
    """Source of upload buffers and inboxes, such as protocol.shared_memory.SharedMemory."""

    def upload(self, fragment: int) -> memoryview:
        """Return the upload buffer of a fragment."""

    def inbox(self, inbox: int, size_bytes: int) -> memoryview:
        """Return the first `size_bytes` of an inbox."""

    def copy(self, fragment: int, size_bytes: int) -> memoryview:
        """Return the first `size_bytes` of a fragment's copy buffer."""


class FastCopies(Protocol):
    """Copies that run beside training, with results identical to the plain path's. All arrays are uint8 payloads."""

    def allocate(self, size_bytes: int) -> np.ndarray:
        """Return host memory that the device can access."""

    def pin(self, memory: memoryview) -> None:
        """Make existing host memory accessible to the device."""

    def supports(self, fragment: Fragment) -> bool:
        """Return whether all tensors of the fragment are on the device."""

    def capture(self, fragment: Fragment, anchor: np.ndarray, upload: np.ndarray) -> PendingCopy:
        """Start `ModelFragments.capture`."""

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
        """Start `ModelFragments.apply`, on any thread and at any time. Only the copy's end may access the model.

        With `store_anchor`, the update replaces `anchor`. Otherwise all three payloads are only read.
        """


class UpdateInputs(NamedTuple):
    """The payloads from which an update computes the model's new values."""

    update: np.ndarray
    anchor: np.ndarray | None
    """None if the model adopts the update."""
    sent: np.ndarray | None
    """The learner's contribution; None unless the update contains it."""


class _Values(NamedTuple):
    """Views of consecutive values in a payload."""

    parameters: np.ndarray
    buffers: np.ndarray

    def to_fp32(self) -> np.ndarray:
        return np.concatenate(self, dtype=np.float32)


class _InputValues(NamedTuple):
    """The same values of all `UpdateInputs`."""

    update: _Values
    anchor: _Values | None
    sent: _Values | None


def host_memory(fast: FastCopies | None, size_bytes: int) -> np.ndarray:
    """Allocate uint8 [size_bytes]. With `fast`, the device can access that memory."""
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


def upload_of(buffers: TransferBuffers, fragment: int) -> np.ndarray:
    """Return the upload buffer as uint8."""
    return np.frombuffer(buffers.upload(fragment), dtype=np.uint8)


def inbox_of(buffers: TransferBuffers, fragment: Fragment, inbox: int, payload: str) -> np.ndarray:
    """Return the update in an inbox as uint8."""
    return np.frombuffer(buffers.inbox(inbox, fragment.payload_bytes(payload)), dtype=np.uint8)


def copy_of(buffers: TransferBuffers, fragment: Fragment, payload: str) -> np.ndarray:
    """Return the copy buffer as uint8."""
    return np.frombuffer(buffers.copy(fragment.index, fragment.payload_bytes(payload)), dtype=np.uint8)


class ModelFragments:
    """Moves fragments between a model and the upload buffers and inboxes.

    The upload buffer keeps a contribution until it is settled. The model's own buffers travel as values, not as
    differences, so that their average is a valid statistic whatever anchors the learners had (R29).
    """

    keeps_anchors = True
    """False if another rank keeps them, so that this one must only read the inputs of an update."""
    plain_parts = 1
    """The plain path holds one of about this many parts of a fragment in fp32 at a time."""

    def __init__(
        self,
        backend: ModelBackend,
        layout: Layout,
        payload: str,
        buffers: TransferBuffers,
        fast: FastCopies | None = None,
    ) -> None:
        self._backend = backend
        self._layout = layout
        self._payload = payload
        self._buffers = buffers
        self._fast = fast
        self._anchors: dict[int, np.ndarray] = {}
        self._anchor_writes: dict[int, Completion | None] = {}
        """For each fragment, the background copy that may still be writing its anchor."""
        self._verified_fragments: set[int] = set()
        """Fragments whose first values were read back from the model."""
        self._fast_fragments: set[int] = set()
        """Fragments that `fast` supported at their last access. An update may begin while the model is in use."""
        self.is_quantized: dict[int, bool] = {}
        """Whether the agent quantizes a fragment's newest contribution, which changes the values in its buffer."""

    def begin(self, action: ModelAction) -> PendingCopy:
        """Start an action of the state machine."""
        match action:
            case Capture(announce):
                self.is_quantized[announce.fragment] = announce.bits != PLAIN
                return self.begin_capture(announce.fragment)
            case ApplyUpdate():
                return self.begin_apply(action)
            case Revert():
                self.revert(action.fragment)
            case CaptureSeed():
                self.capture_seed(check=action.check)
            case CopyOut():
                self.copy_out(action)
            case _:
                assert_never(action)
        return DONE

    def begin_capture(self, index: int) -> PendingCopy:
        """Start a capture of the fragment as it is now."""
        fragment = self._layout.fragments[index]
        self._record_support(fragment)
        if self._fast is not None and index in self._fast_fragments:
            return self._fast.capture(fragment, self._anchors[index], self._upload(index))
        self.capture(index)
        return DONE

    def _record_support(self, fragment: Fragment) -> None:
        if self._fast is not None and self._fast.supports(fragment):
            self._fast_fragments.add(fragment.index)
        else:
            self._fast_fragments.discard(fragment.index)

    def begin_apply(self, action: ApplyUpdate) -> PendingCopy:
        """Start an update, without accessing the model. That changes when the copy ends."""
        index = action.fragment
        is_first_or_last = action.mode is ApplyMode.ADOPT or action.exact
        if self._fast is None or is_first_or_last or index not in self._fast_fragments:
            # The plain path has no background work. It applies the whole update when the copy ends.
            return PendingCopy(None, partial(self.apply, action))
        update, anchor, sent = self._inputs(action)
        assert anchor is not None
        fragment = self._layout.fragments[index]
        copy = self._fast.apply(fragment, update, anchor, sent, action, store_anchor=self.keeps_anchors)
        self._anchor_writes[index] = copy.event
        return copy

    def _inputs(self, action: ApplyUpdate) -> UpdateInputs:
        anchor = None if action.mode is ApplyMode.ADOPT else self._anchor_payload(action.fragment)
        sent = self._upload(action.fragment) if action.subtract_sent else None
        return UpdateInputs(self._inbox(action), anchor, sent)

    def _holds(self, index: int) -> bool:
        """Return whether this process has any values of a fragment."""
        return bool(self._layout.fragments[index].tensors)

    # ------------------------------------------------------------ the plain path

    def capture(self, index: int) -> None:
        """Write theta - anchor, and the model's buffers, into the fragment's upload buffer."""
        fragment = self._layout.fragments[index]
        sent, sent_buffers = self._split(self._upload(index), fragment)
        anchor, _ = self._split(self._anchor_payload(index), fragment)

        def subtract_anchor(theta: np.ndarray, span: slice) -> None:
            kernels.capture(theta, anchor[span], sent[span])

        self._visit(fragment.parameters, subtract_anchor, write=False)
        if fragment.buffers.tensors:
            sent_buffers[:] = self._backend.read(fragment.buffers)

    def capture_seed(self, *, check: bool = True, after_each: Callable[[], None] = lambda: None) -> None:
        """Write every fragment into its upload buffer, as version 0. With `check`, all values must be finite."""
        for fragment in self._layout.fragments:
            self._capture_values(fragment, check=check)
            after_each()

    def _capture_values(self, fragment: Fragment, *, check: bool) -> None:
        """Write the fragment's values into its upload buffer, without subtracting an anchor."""
        values = self.theta(fragment.index)
        if check:
            _check_finite(fragment, values)
        encode_fragment(values, fragment, self._payload, self._upload(fragment.index))

    def copy_out(self, action: CopyOut) -> None:
        """Write a fragment's anchor or theta into its copy buffer."""
        self._encode(action)

    def _encode(self, action: CopyOut) -> np.ndarray:
        """Write the requested values into the copy buffer, and return that buffer."""
        fragment = self._layout.fragments[action.fragment]
        values = self.anchor(fragment.index) if action.anchor else self.theta(fragment.index)
        target = copy_of(self._buffers, fragment, action.payload)
        return encode_fragment(values, fragment, action.payload, target)

    def apply(self, action: ApplyUpdate) -> None:
        """Apply the update in an inbox and make it the anchor (R7)."""
        fragment = self._layout.fragments[action.fragment]
        self._record_support(fragment)
        inputs = self._inputs(action)
        if action.mode is ApplyMode.REBASE and self._have_usual_format(fragment, inputs):
            self._rebase(fragment, inputs, action.kept_share)
            return
        for part, span in parts_of(fragment, self.plain_parts):
            written_sample = self._write(part, self._spans(inputs, fragment, span), action)
            if fragment.index not in self._verified_fragments:
                self._check_written(part, written_sample)
        self._verified_fragments.add(fragment.index)
        if self.keeps_anchors:
            self._store_anchor(action, inputs.update)

    def _have_usual_format(self, fragment: Fragment, inputs: UpdateInputs) -> bool:
        """Return whether the rebase kernel can read these payloads. A run's last update is always in fp32."""
        usual_bytes = fragment.payload_bytes(self._payload)
        return all(len(payload) == usual_bytes for payload in inputs if payload is not None)

    def _write(self, part: Fragment, inputs: _InputValues, action: ApplyUpdate) -> np.ndarray:
        """Set a part of the model to the update plus any unmerged change. Returns a sample of the new values."""
        if action.mode is ApplyMode.REBASE:
            values = self._rebased_values(part, inputs, action.kept_share)
        else:
            values = inputs.update.to_fp32()
        self._backend.write(part, values)
        return values[:: odd_stride(part.size, READ_BACK_VALUES)].copy()

    def _rebased_values(self, part: Fragment, inputs: _InputValues, kept_share: float) -> np.ndarray:
        """Return update + kept_share * (theta - anchor - sent), and the new buffers. Makes only one temporary array."""
        values = self._read(part)
        parameters, buffers = np.split(values, [part.parameters.size])
        for subtracted in (inputs.anchor, inputs.sent):
            if subtracted is not None:
                parameters -= subtracted.parameters
        parameters *= kept_share
        parameters += inputs.update.parameters
        buffers[:] = inputs.update.buffers
        return values

    def _store_anchor(self, action: ApplyUpdate, update: np.ndarray) -> None:
        index = action.fragment
        if index not in self._anchors or len(self._anchor_payload(index)) != len(update):
            self._anchors[index] = self._allocate_anchor(action, len(update))
        self._anchors[index][:] = update

    def _allocate_anchor(self, action: ApplyUpdate, size_bytes: int) -> np.ndarray:
        return host_memory(None if action.exact else self._fast, size_bytes)

    def revert(self, index: int) -> None:
        """Reset the fragment to its anchor."""
        fragment = self._layout.fragments[index]
        anchor = self._anchor_payload(index)
        for part, span in parts_of(fragment, self.plain_parts):
            self._backend.write(part, self._span(anchor, fragment, span).to_fp32())

    def _rebase(self, fragment: Fragment, inputs: UpdateInputs, kept_share: float) -> None:
        """Apply an update in place, keep `kept_share` of the unmerged change, and replace the anchor."""
        assert inputs.anchor is not None
        update, new_buffers = self._split(inputs.update, fragment)
        anchor, anchor_buffers = self._split(inputs.anchor, fragment)
        merged = None
        base_buffers = anchor_buffers
        if inputs.sent is not None:
            merged, base_buffers = self._split(inputs.sent, fragment)

        def rebase_parameters(theta: np.ndarray, span: slice) -> None:
            merged_span = None if merged is None else merged[span]
            kernels.rebase(theta, anchor[span], update[span], merged_span, kept_share, store_anchor=self.keeps_anchors)

        def rebase_buffers(theta: np.ndarray, span: slice) -> None:
            new = new_buffers[span]
            rebased = new + (theta - base_buffers[span])
            # The sum could make a variance negative, so it is clipped to lie between the new and the local value.
            np.clip(rebased, np.minimum(new, theta), np.maximum(new, theta), out=theta)

        self._visit(fragment.parameters, rebase_parameters, write=True)
        self._visit(fragment.buffers, rebase_buffers, write=True)
        if self.keeps_anchors:
            anchor_buffers[:] = new_buffers

    def _visit(self, part: Fragment, work: Callable[[np.ndarray, slice], None], *, write: bool) -> None:
        """Call `work(values, span)` until the whole part is covered. `span` locates the values in the flat part.

        The values are the model's own memory if possible. Otherwise they are a copy, which `write` writes back.
        """
        views = self._backend.views(part, write=write) if part.tensors else []
        if views is not None:
            for view, (_, start, stop) in zip(views, part.offsets(), strict=True):
                work(view, slice(start, stop))
            return
        for smaller, span in parts_of(part, self.plain_parts):
            values = self._read(smaller)
            work(values, span)
            if write:
                self._backend.write(smaller, values)

    def _check_written(self, fragment: Fragment, sample: np.ndarray) -> None:
        """Raise RunError unless the model holds this sample from `_write`, up to the rounding of its dtypes."""
        stride = odd_stride(fragment.size, READ_BACK_VALUES)
        equal = np.isclose(self._read(fragment)[::stride], sample, rtol=2**-7, atol=1e-4)
        if not equal.all():
            first_wrong = int(equal.argmin()) * stride
            raise RunError(
                f"tensor {_name_at(fragment, first_wrong)!r} does not hold the run's values after "
                "they were copied into it; use a plain float32 tensor, or report this with the output of `atoll doctor`"
            )

    # ------------------------------------------------------------ values and payloads

    def anchor(self, index: int) -> np.ndarray:
        """Return a copy of a fragment's anchor, fp32 [size]."""
        return self._decode(self._anchor_payload(index), self._layout.fragments[index])

    def theta(self, index: int) -> np.ndarray:
        """Return a copy of a fragment's current values, fp32 [size]."""
        return self._read(self._layout.fragments[index])

    def _read(self, part: Fragment) -> np.ndarray:
        values = self._backend.read(part)
        if values.dtype != np.float32 or values.shape != (part.size,):  # The kernels would write out of bounds.
            raise TypeError(f"ModelBackend.read returned {values.dtype}{list(values.shape)}, not float32[{part.size}]")
        return values

    def _anchor_payload(self, index: int) -> np.ndarray:
        """Return an anchor's bytes once the device has finished writing them."""
        write = self._anchor_writes.pop(index, None)
        if write is not None:
            write.synchronize()
        return self._anchors[index]

    def _upload(self, index: int) -> np.ndarray:
        return upload_of(self._buffers, index)

    def _payload_of(self, action: ApplyUpdate) -> str:
        return "fp32" if action.exact else self._payload

    def _inbox(self, action: ApplyUpdate) -> np.ndarray:
        return inbox_of(self._buffers, self._layout.fragments[action.fragment], action.inbox, self._payload_of(action))

    def _decode(self, raw: np.ndarray, fragment: Fragment) -> np.ndarray:
        return decode_fragment(raw, fragment, fragment.payload_of(len(raw), self._payload))

    def _span(self, raw: np.ndarray, fragment: Fragment, span: slice) -> _Values:
        """Return views of some values in a payload of either format. `span` locates them in the flat fragment."""
        parameters, buffers = split_payload(raw, fragment, fragment.payload_of(len(raw), self._payload))
        buffer_span = slice(max(0, span.start - len(parameters)), max(0, span.stop - len(parameters)))
        return _Values(parameters[span], buffers[buffer_span])

    def _spans(self, inputs: UpdateInputs, fragment: Fragment, span: slice) -> _InputValues:
        anchor = None if inputs.anchor is None else self._span(inputs.anchor, fragment, span)
        sent = None if inputs.sent is None else self._span(inputs.sent, fragment, span)
        return _InputValues(self._span(inputs.update, fragment, span), anchor, sent)

    def _split(self, raw: np.ndarray, fragment: Fragment) -> tuple[kernels.Payload, np.ndarray]:
        """Return views of a payload's parameters and of its buffers. The kernels take bf16 as uint16."""
        parameters, buffers = split_payload(raw, fragment, self._payload)
        if self._payload == "bf16":
            parameters = parameters.view(np.uint16)
        return parameters, buffers


def odd_stride(size: int, count: int) -> int:
    """Return a stride that samples about `count` of `size` values. It is odd, so that it visits all columns."""
    return size // count | 1


def _check_finite(fragment: Fragment, values: np.ndarray) -> None:
    finite = np.isfinite(values)
    if not finite.all():
        raise ConfigError(
            f"parameter {_name_at(fragment, int(finite.argmin()))!r} has values that are not finite, so this model "
            "cannot begin a run; initialize it, or load a whole checkpoint"
        )


def _name_at(fragment: Fragment, position: int) -> str:
    return next(spec.name for spec, _, stop in fragment.offsets() if position < stop)
