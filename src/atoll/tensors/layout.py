"""Which tensor belongs to which fragment, and the fingerprint of a model.

Tensors are distributed over P fragments, largest first, each to the fragment that is smallest so far (greedy "longest
processing time", within 4/3 of the best possible peak); parameters first, then buffers. A parameter that is too
large for a fragment is cut into slices of rows. Ties are broken by name, so the result does not depend on the order of
the tensors. Several shards divide each fragment further.
"""

import hashlib
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from math import ceil, prod
from types import EllipsisType
from typing import Annotated

from msgspec import Meta

from atoll.common.limits import Word
from atoll.errors import ConfigError, LayoutError

TENSORS_MAX = 100_000
NAME_LENGTH_MAX = 512
RESERVED_NAME = "__metadata__"
"""Key in the header of a safetensors file that cannot be a tensor name."""
TensorName = Annotated[str, Meta(max_length=NAME_LENGTH_MAX)]
DIMENSIONS_MAX = 8
ALIASES_MAX = 64
BALANCE_MAX = 1.25
SLICES_PER_FRAGMENT = 4
"""Slices of at most a quarter of a fragment keep the balance within BALANCE_MAX."""
SLICE_VALUES_MIN = 65_536
SLICE_VALUES_MAX = 80_000_000
"""Larger tensors are sliced. A single shard merges each tensor, so a huge one would keep the other shards waiting."""
SLICED_FRAGMENTS_MAX = 24
"""A model with few tensors is sliced into at most this many fragments by default."""
TINY_FRAGMENTS_MAX = 6
"""A tiny model gets at most this many fragments by default, because even a tiny merge has a fixed cost."""
WORTHWHILE_VALUES = 1_000_000
"""Least size of any further fragments. Below it, the fixed cost of a slot exceeds that of its values."""

# With several shards, a model may get fewer and larger fragments (`fragments_of`). These constants limit that.
SERIAL_VALUES_MIN = 200_000_000
"""A `Layout.serial_size` this small is good enough, because one thread sends it within seconds."""
SERIAL_SPLITS_PLAIN = 2
SERIAL_SPLITS_QUANTIZED = 5
"""Largest `Layout.serial_size`, in even shares of a shard. A shard's thread spends half of its time on uploads, so
downloads may take twice as long as an even split would. Quantized values cost that thread less than half as much."""
QUANTIZED_FRAGMENTS_MAX = 12
"""Quantization adds fragments only up to this number. Each merge has a serial part, so more would narrow the bands."""
SERIAL_SHARE_MAX = 0.85
"""Fragments are enlarged only if that lowers `Layout.serial_size` below this share of its previous value."""
SHARDED_FRAGMENTS_MIN = 6
SHARDED_FRAGMENT_VALUES_MAX = 6_000_000_000
"""Largest enlarged fragment. Each site's first node must hold its transfer buffers in memory."""

SMALL_VALUES = 16_384
"""Mean size of a fragment's tensors below which they are copied together."""
DTYPES = ("float32", "float16", "bfloat16", "float64")
CONSTANT_BYTES = {"int64": 8, "int32": 4, "int16": 2, "int8": 1, "uint8": 1, "bool": 1}
"""Supported dtypes of constants, with bytes per value."""
CONSTANTS_BYTES_MAX = 1024 * 1024
"""Total size of a model's constants, which are part of the Hello message."""
EXTRA_LENGTH_MAX = 8000
PARAMETER = "parameter"
BUFFER = "buffer"
CONSTANT = "constant"
FROZEN = "frozen"
"""A frozen parameter that a site offers. No layout has this kind: a run takes it as a buffer, or not at all."""
KINDS = (PARAMETER, BUFFER, CONSTANT, FROZEN)
PYTORCH = "pytorch"
SAME_BUFFERS = (
    "all must join with the same buffers= and the same frozen layers; if some sites quantize or offload those, start a "
    "new run with --set frozen=base"
)


PAYLOAD_BYTES = {"bf16": 2, "fp32": 4}
"""Bytes per value on the wire."""


@dataclass(frozen=True, slots=True)
class TensorSpec:
    """One tensor of the run's model. `embedding` marks lookup tables, which the paper's rule averages.

    A tied tensor is listed once, under its first name; `aliases` are its other names, sorted.
    """

    name: TensorName
    shape: Annotated[tuple[Annotated[int, Meta(le=2**48)], ...], Meta(max_length=DIMENSIONS_MAX)]
    dtype: Word
    embedding: bool = False
    aliases: Annotated[tuple[TensorName, ...], Meta(max_length=ALIASES_MAX)] = ()
    kind: Word = PARAMETER
    """A parameter is trained and merged. A buffer has floats, which are averaged. A constant has integers, which
    are never merged, but copied from the learner that has changed them last."""
    value: Annotated[bytes, Meta(max_length=CONSTANTS_BYTES_MAX)] = b""
    """Values of a constant, row-major and little-endian. They may differ between learners when they join."""
    framework: Word = PYTORCH
    """Frameworks order the values of equal layers differently, so a run accepts only one."""
    stack_axes: Annotated[tuple[int, ...], Meta(max_length=DIMENSIONS_MAX)] = ()
    """Axes that count layers or experts, in ascending order. Leading axes may be omitted (method/bands.py)."""

    @property
    def size(self) -> int:
        """Number of values."""
        return prod(self.shape)

    @property
    def whole(self) -> TensorSpec:
        """The model's tensor that these values belong to."""
        return self

    @property
    def rows(self) -> slice | EllipsisType:
        """The index that selects these values in `whole`."""
        return ...

    @property
    def start(self) -> int:
        """Position of the first value in `whole`, row-major."""
        return 0

    @property
    def label(self) -> str:
        """A name that is unique within a layout."""
        return self.name

    def slice_rows(self, first: int, count: int) -> RowSlice:
        """Return `count` indices of the first dimension, from `first` on."""
        shape = count, *self.shape[1:]
        return RowSlice(self.name, shape, self.dtype, self.embedding, self.aliases, of=self, first_row=first)

    def identity(self) -> str:
        """Return the description on which two models must agree. Sites may train in different precisions."""
        if self.kind == CONSTANT or self.dtype == "float32":
            return self.describe()
        return replace(self, dtype="float32").describe()

    def describe(self) -> str:
        """Return `name float32[3,4]` with aliases and merge kind."""
        names = " = ".join((self.name, *self.aliases))
        shape = ",".join(map(str, self.shape))
        text = f"{names} {self.dtype}[{shape}]"
        if self.embedding:
            text += " embedding"
        if self.kind != PARAMETER:
            text += f" {self.kind}"
        if self.stack_axes:
            text += f" stacked along {','.join(map(str, self.stack_axes))}"
        if self.framework != PYTORCH:
            text += f" ({self.framework})"
        return text


@dataclass(frozen=True, slots=True, kw_only=True)
class RowSlice(TensorSpec):
    """Consecutive rows of a large parameter. They are merged like a tensor of their own."""

    of: TensorSpec
    first_row: int

    @property
    def whole(self) -> TensorSpec:
        return self.of

    @property
    def rows(self) -> slice:
        return slice(self.first_row, self.first_row + self.shape[0])

    @property
    def start(self) -> int:
        return self.first_row * prod(self.shape[1:])

    @property
    def label(self) -> str:
        return f"{self.name}[{self.rows.start}:{self.rows.stop}]"


@dataclass(frozen=True)  # slots would rule out cached properties, which a fragment of thousands of tensors needs
class Fragment:
    """The tensors of one fragment, end to end: the unit that is versioned, committed and hashed.

    Parameters come first, then buffers, each sorted by name.
    """

    index: int
    tensors: tuple[TensorSpec, ...]

    @cached_property
    def size(self) -> int:
        """Number of values."""
        return sum(tensor.size for tensor in self.tensors)

    @cached_property
    def shapes(self) -> list[tuple[int, ...]]:
        """The shape of each tensor."""
        return [tensor.shape for tensor in self.tensors]

    @cached_property
    def has_slices(self) -> bool:
        return any(isinstance(tensor, RowSlice) for tensor in self.tensors)

    @cached_property
    def has_small_tensors(self) -> bool:
        """Whether the tensors are so small that concatenating them is faster than copying each one separately."""
        return self.size < SMALL_VALUES * len(self.tensors)

    @cached_property
    def parameters(self) -> Fragment:
        """The fragment's parameters, which are trained and merged."""
        return Fragment(self.index, tuple(tensor for tensor in self.tensors if tensor.kind == PARAMETER))

    @cached_property
    def buffers(self) -> Fragment:
        """The fragment's buffers, which are averaged. Often empty."""
        return Fragment(self.index, tuple(tensor for tensor in self.tensors if tensor.kind == BUFFER))

    def payload_bytes(self, payload: str) -> int:
        """Return the size on the wire: parameters in the run's payload format, buffers always in fp32.

        bf16 is too coarse for running statistics, position tables or masks, and they are small.
        """
        parameter_values = self.parameters.size
        buffer_values = self.size - parameter_values
        return parameter_values * PAYLOAD_BYTES[payload] + buffer_values * PAYLOAD_BYTES["fp32"]

    def payload_of(self, size_bytes: int, usual: str) -> str:
        """Return the format of an update of this size: the run's usual one, or fp32 for the last updates."""
        return usual if size_bytes == self.payload_bytes(usual) else "fp32"

    def offsets(self) -> tuple[tuple[TensorSpec, int, int], ...]:
        """Return (tensor, start, stop) for each tensor in the flat fragment, in values."""
        return self._offsets

    @cached_property
    def _offsets(self) -> tuple[tuple[TensorSpec, int, int], ...]:
        rows = []
        start = 0
        for tensor in self.tensors:
            rows.append((tensor, start, start + tensor.size))
            start += tensor.size
        return tuple(rows)


@dataclass(frozen=True, slots=True)
class Layout:
    """All fragments of a model. Build it with `make_layout`."""

    fragments: tuple[Fragment, ...]
    fingerprint: str
    constants: tuple[TensorSpec, ...] = ()
    """Tensors that no fragment holds, sorted by name."""
    extra: str = ""
    """User-defined text that must match between all learners, in addition to the tensors."""

    def with_constants(self, values: Iterable[tuple[str, bytes]]) -> Layout:
        """Return the layout with these values in place of those of version 0."""
        by_name = dict(values)
        constants = tuple(replace(spec, value=by_name.get(spec.name, spec.value)) for spec in self.constants)
        return replace(self, constants=constants)

    def with_extra(self, extra: str) -> Layout:
        """Return the layout with another `extra`."""
        if extra == self.extra:
            return self
        return replace(self, extra=extra, fingerprint=fingerprint(self.tensors(), extra))

    @property
    def size(self) -> int:
        """Number of trained values of the whole model, tied tensors once."""
        return sum(self.fragment_sizes)

    @property
    def fragment_sizes(self) -> tuple[int, ...]:
        """Number of trained values in each fragment, without buffers."""
        return tuple(fragment.parameters.size for fragment in self.fragments)

    @property
    def serial_size(self) -> int:
        """Total size of each fragment's largest parameter. More shards cannot speed up this part of a round."""
        return sum(max(tensor.size for tensor in fragment.parameters.tensors) for fragment in self.fragments)

    @property
    def buffer_sizes(self) -> tuple[int, ...]:
        """Buffer values per fragment."""
        return tuple(fragment.buffers.size for fragment in self.fragments)

    def payload_sizes(self, payload: str) -> tuple[int, ...]:
        """Return the bytes of each fragment on the wire."""
        return tuple(fragment.payload_bytes(payload) for fragment in self.fragments)

    @property
    def balance(self) -> float:
        """Largest fragment over mean fragment: 1.0 is perfect."""
        return max(self.fragment_sizes) * len(self.fragments) / self.size

    def tensors(self) -> tuple[TensorSpec, ...]:
        """All tensors, whole and sorted by name."""
        tensors = {tensor.whole for fragment in self.fragments for tensor in fragment.tensors}
        tensors.update(self.constants)
        return tuple(sorted(tensors, key=lambda tensor: tensor.name))


def check_tensors(tensors: Sequence[TensorSpec]) -> None:
    """Raise LayoutError if the list is not a valid model: empty, duplicate names, bad shapes or dtypes."""
    if not any(tensor.kind == PARAMETER for tensor in tensors):
        raise LayoutError("the model has no trainable tensor; check requires_grad")
    if len(tensors) > TENSORS_MAX:
        raise LayoutError(f"the model has {len(tensors)} tensors; at most {TENSORS_MAX} are supported")
    seen: set[str] = set()
    for tensor in tensors:
        for name in (tensor.name, *tensor.aliases):
            if not name or len(name) > NAME_LENGTH_MAX:
                raise LayoutError(f"tensor name {name[:40]!r} must have 1 to {NAME_LENGTH_MAX} characters")
            if name == RESERVED_NAME or not name.isprintable():
                raise LayoutError(
                    f"tensor name {name[:40]!r} cannot be stored in a model file (it must be printable, and not "
                    f"{RESERVED_NAME}); rename that parameter or buffer"
                )
            if name in seen:
                raise LayoutError(f"tensor {name!r} is listed twice")
            seen.add(name)
        _check_tensor(tensor)
    total_bytes = sum(len(tensor.value) for tensor in tensors)
    if total_bytes > CONSTANTS_BYTES_MAX:
        raise LayoutError(f"constants of {total_bytes} bytes in all; at most {CONSTANTS_BYTES_MAX} are supported")


def _check_tensor(tensor: TensorSpec) -> None:
    if tensor.kind not in KINDS:
        raise LayoutError(f"tensor {tensor.describe()} is of an unknown kind; known: {', '.join(KINDS)}")
    if len(tensor.shape) > DIMENSIONS_MAX or any(n <= 0 for n in tensor.shape):
        raise LayoutError(f"tensor {tensor.describe()} must have at most {DIMENSIONS_MAX} dimensions, each above 0")
    if list(tensor.stack_axes) != [axis for axis in range(len(tensor.shape)) if axis in tensor.stack_axes]:
        raise LayoutError(f"tensor {tensor.describe()} must list axes of its shape, once each and in ascending order")
    if len(tensor.aliases) > ALIASES_MAX:
        raise LayoutError(
            f"tensor {tensor.name!r} has {len(tensor.aliases)} other names; at most {ALIASES_MAX} are supported, so "
            "register a shared layer once and call it in a loop"
        )
    known = CONSTANT_BYTES if tensor.kind == CONSTANT else DTYPES
    if tensor.dtype not in known:
        raise LayoutError(f"tensor {tensor.describe()} has an unknown dtype; known: {', '.join(known)}")
    value_bytes = tensor.size * CONSTANT_BYTES[tensor.dtype] if tensor.kind == CONSTANT else 0
    if len(tensor.value) != value_bytes:
        raise LayoutError(f"tensor {tensor.describe()} comes with {len(tensor.value)} bytes instead of {value_bytes}")


def fingerprint(tensors: Iterable[TensorSpec], extra: str = "") -> str:
    """Return blake2b-128 over `extra` and the sorted names, aliases, shapes and kinds."""
    lines = sorted(tensor.identity() for tensor in tensors)
    if extra:
        lines.append(f"extra {extra}")
    return hashlib.blake2b("\n".join(lines).encode(), digest_size=16).hexdigest()


def _of_kind(tensors: Iterable[TensorSpec], kind: str) -> list[TensorSpec]:
    return [tensor for tensor in tensors if tensor.kind == kind]


def _rows_per_slice(rows: int, columns: int) -> int:
    """Return how many rows of a matrix go into one slice, so that a slice has about SLICE_VALUES_MAX values at most."""
    slices = ceil(rows * columns / SLICE_VALUES_MAX)
    if rows > columns:
        # Each slice of a tall matrix must stay tall, or it would be orthogonalized along its other side.
        # The last slice can be up to `slices` rows shorter than the others, so add that margin.
        rows_min = columns + slices
        slices = min(slices, max(1, rows // rows_min))
    return ceil(rows / slices)


def _slice_large_tensors(tensors: Sequence[TensorSpec], fragments: int) -> Iterator[TensorSpec]:
    """Yield the tensors, with slices in place of the parameters that would unbalance the fragments or the shards."""
    mean_fragment_values = sum(tensor.size for tensor in _of_kind(tensors, PARAMETER)) // fragments
    slice_values = max(SLICE_VALUES_MIN, mean_fragment_values // SLICES_PER_FRAGMENT)
    whole_values_max = max(BALANCE_MAX * mean_fragment_values, slice_values)
    for tensor in tensors:
        rows = tensor.shape[0] if tensor.kind == PARAMETER and tensor.shape else 1
        slice_rows = _rows_per_slice(rows, tensor.size // rows)
        if tensor.size > whole_values_max:
            balanced_rows = max(1, slice_values * rows // tensor.size)
            slice_rows = min(slice_rows, balanced_rows)
        if slice_rows == rows:
            yield tensor
            continue
        for first in range(0, rows, slice_rows):
            yield tensor.slice_rows(first, min(slice_rows, rows - first))


def _assign(tensors: Sequence[TensorSpec], fragments: int) -> list[list[TensorSpec]]:
    """Return each fragment's tensors. The largest go first, each to the fragment that is smallest so far."""
    bins: list[list[TensorSpec]] = [[] for _ in range(fragments)]
    loads = [0] * fragments
    for kind in (PARAMETER, BUFFER):
        for tensor in sorted(_of_kind(tensors, kind), key=lambda tensor: (-tensor.size, tensor.name, tensor.start)):
            target = loads.index(min(loads))
            bins[target].append(tensor)
            loads[target] += tensor.size
    return bins


def make_layout(tensors: Sequence[TensorSpec], fragments: int, extra: str = "") -> Layout:
    """Split `tensors` into `fragments` fragments. Raises LayoutError or ConfigError if that is impossible."""
    check_tensors(tensors)
    if fragments < 1:
        raise ConfigError(f"fragments={fragments} must be at least 1")
    sliced = list(_slice_large_tensors(tensors, fragments))
    trained = len(_of_kind(sliced, PARAMETER))
    if fragments > trained:
        raise ConfigError(f"fragments={fragments} is more than the model's {trained} tensors; use at most that")
    parts = []
    for index, members in enumerate(_assign(sliced, fragments)):
        members.sort(key=lambda tensor: (KINDS.index(tensor.kind), tensor.name, tensor.start))
        parts.append(Fragment(index, tuple(members)))
    constants = tuple(sorted(_of_kind(tensors, CONSTANT), key=lambda tensor: tensor.name))
    return Layout(tuple(parts), fingerprint(tensors, extra), constants, extra)


def largest_balanced_fragments(tensors: Sequence[TensorSpec], limit: int, divides: int | None = None) -> int:
    """Return the most fragments, from 1 to `limit`, into which the parameters can be split evenly.

    If `divides` is given, the result is one of its divisors.
    """
    trained = _of_kind(tensors, PARAMETER)
    total = sum(tensor.size for tensor in trained)
    most_by_slicing = min(total // SLICE_VALUES_MIN, SLICED_FRAGMENTS_MAX)
    most = min(limit, max(len(trained), most_by_slicing))
    for fragments in range(most, 1, -1):
        if divides is not None and divides % fragments:
            continue
        bins = _assign(list(_slice_large_tensors(trained, fragments)), fragments)
        loads = [sum(tensor.size for tensor in members) for members in bins]
        if min(loads) > 0 and max(loads) * fragments <= BALANCE_MAX * total:
            return fragments
    return 1


def fragments_of(tensors: Sequence[TensorSpec], interval: int, shards: int = 1, *, may_quantize: bool = True) -> int:
    """Return the default number of fragments: the most that divide the interval, are balanced and keep shards busy.

    Smaller fragments return sooner, because each leg begins when the previous one has the whole fragment. But a
    tensor stays on one shard, and a site downloads one fragment at a time. If a fragment has too few tensors, most
    shards are idle meanwhile. So a run with many shards gets fewer, larger fragments.
    """
    values = sum(tensor.size for tensor in tensors)
    worthwhile = max(TINY_FRAGMENTS_MAX, values // WORTHWHILE_VALUES)
    fragments = largest_balanced_fragments(tensors, limit=min(interval, worthwhile), divides=interval)
    if shards == 1:
        return fragments
    even_split = values / shards
    for_plain = _fewer_fragments(tensors, fragments, interval, SERIAL_SPLITS_PLAIN * even_split)
    if not may_quantize or for_plain >= QUANTIZED_FRAGMENTS_MAX:
        return for_plain
    most = largest_balanced_fragments(tensors, limit=min(fragments, QUANTIZED_FRAGMENTS_MAX), divides=interval)
    return _fewer_fragments(tensors, most, interval, SERIAL_SPLITS_QUANTIZED * even_split)


def _fewer_fragments(tensors: Sequence[TensorSpec], fragments: int, interval: int, serial_goal: float) -> int:
    """Lower the number of fragments until `Layout.serial_size` reaches its goal, and return that number.

    A step that barely lowers the serial size is skipped. That happens if a large embedding just gets larger slices.
    """
    layout = make_layout(tensors, fragments)
    fewer = fragments
    while layout.serial_size > max(serial_goal, SERIAL_VALUES_MIN):
        fewer = largest_balanced_fragments(tensors, limit=fewer - 1, divides=interval)
        if fewer < SHARDED_FRAGMENTS_MIN or layout.size > fewer * SHARDED_FRAGMENT_VALUES_MAX:
            break
        candidate = make_layout(tensors, fewer)
        if candidate.serial_size < SERIAL_SHARE_MAX * layout.serial_size:
            layout = candidate
    return len(layout.fragments)


def balance_warning(layout: Layout) -> str | None:
    """Return a one-line warning if fragments are uneven in size. It suggests a number that is balanced."""
    if layout.balance <= BALANCE_MAX:
        return None
    better = largest_balanced_fragments(layout.tensors(), len(layout.fragments))
    return (
        f"fragments={len(layout.fragments)} are uneven: the largest is {layout.balance:.2f} times the mean "
        f"(at most {BALANCE_MAX} is good); the largest even number is fragments={better}"
    )


def first_difference(ours: Sequence[TensorSpec], theirs: Sequence[TensorSpec]) -> str | None:
    """Describe the first tensor, in name order, in which two models differ; None if they are equal."""
    if ours and theirs and ours[0].framework != theirs[0].framework:
        return f"the run uses the framework {ours[0].framework!r}, and the learner {theirs[0].framework!r}"
    run = {tensor.name: tensor for tensor in ours}
    learner = {tensor.name: tensor for tensor in theirs}
    for name in sorted(run.keys() | learner.keys()):
        if name not in learner and run[name].kind != PARAMETER:
            return f"buffer {name!r} of the run is none of the learner's; {SAME_BUFFERS}"
        if name not in run and learner[name].kind != PARAMETER:
            return f"buffer {name!r} of the learner is none of the run's; {SAME_BUFFERS}"
        if name not in learner:
            return f"tensor {run[name].describe()} of the run is missing in the learner's model"
        if name not in run:
            return f"tensor {learner[name].describe()} of the learner's model is not in the run"
        if run[name].identity() != learner[name].identity():
            return f"tensor {run[name].describe()} of the run is {learner[name].describe()} in the learner's model"
    return None
