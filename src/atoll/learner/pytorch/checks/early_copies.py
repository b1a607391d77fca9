"""Stops a site whose moving average was made before `atoll.join`, and would end wrong. It changes no tensor.

A moving average of the replaced weights pulls toward them for a long time. A reference model or an unused copy looks
the same at first, so a copy counts as a moving average only once the script keeps moving it toward the model.
"""

import gc
import operator
import sys
import weakref
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain, compress, repeat, starmap
from typing import Any

import torch
from torch import Tensor, nn

from atoll.errors import WasteError
from atoll.learner.pytorch.flat import sample
from atoll.learner.pytorch.gpu.streams import AsyncHostCopy
from atoll.learner.pytorch.names import has_address, is_trained
from atoll.learner.pytorch.parallel.local_tensors import local_of

VALUES = 32
CHECK_EVERY_STEPS = 4
COSINE_MIN = 0.9
"""A copy counts as a moving average if its change points toward the model with at least this cosine."""
ERROR_MAX = 0.05
"""Error that the replaced weights may leave in an average at the end of the run, relative to the weights' norm."""
OBSERVED_SHARE = 0.02
"""Share of the remaining run over which an average's speed is measured."""
ROUNDING = 2**-7
"""Relative change that a cast to 16 bits stays below."""
REMEDY = "create it after join, or in a Trainer's on_train_begin or Lightning's on_train_start"
Signature = tuple[tuple[int, ...], tuple[float, ...]]
"""A tensor's shape, and some of its values in the precision in which the run sends them."""


Pairs = list[tuple[Tensor, Tensor]]
"""Each tensor of a copy, with the model's tensor from which it was made."""


@dataclass
class _Copy:
    """A copy of the model. Only one of its tensors, the *probe*, is watched."""

    probe: weakref.ref[Tensor]
    """The reference is weak, so the script can free its copy."""
    original: Tensor
    """The model's tensor from which the probe was made."""
    before: Tensor
    """Values of the probe at the last check."""
    error: float
    """Relative error that the replaced weights cause in the probe. Each move toward the model shrinks it."""
    first_move: tuple[float, float] | None = None
    """The run's progress and `error` after the first such move."""
    pending: tuple[AsyncHostCopy, AsyncHostCopy] | None = None
    """Samples of the probe and of the model's tensor that are on their way to the host."""

    def check(self, progress: float) -> bool:
        """Raise WasteError if the copy is a moving average that ends wrong. Returns whether it needs no more checks."""
        probe = self.probe()
        if probe is None:
            return True
        if self.pending is None:
            self.pending = (AsyncHostCopy(_sample_values(probe)), AsyncHostCopy(_sample_values(self.original)))
        probe_sample, model_sample = self.pending
        if not (probe_sample.ready and model_sample.ready):
            return False
        self.pending = None
        before = self.before
        self.before = probe_sample.get()
        move = self.before - before
        gap = model_sample.get() - before
        if torch.cosine_similarity(move, gap, dim=0, eps=1e-20) < COSINE_MIN:
            # Only a copy that is unchanged or cast may still become an average. Any other was trained or loaded.
            return bool(move.norm() > ROUNDING * before.norm())
        kept_share = 1 - float(move.dot(gap) / gap.dot(gap))
        if self.first_move is None and kept_share < 1 / 2:
            return True  # The script has restarted or loaded its average.
        self.error *= kept_share
        if self.error <= ERROR_MAX:
            return True
        self._check_final_error(progress)
        return False

    def _check_final_error(self, progress: float) -> None:
        """Raise WasteError if the error, shrinking as fast as it has so far, outlasts the run."""
        if self.first_move is None:
            self.first_move = (progress, self.error)
        first_progress, first_error = self.first_move
        observed = progress - first_progress
        remaining = 1 - progress
        if observed <= OBSERVED_SHARE * remaining:
            return
        final_error = self.error * (self.error / first_error) ** (remaining / observed)
        if final_error > ERROR_MAX:
            raise WasteError(
                "a moving average that the script made before atoll.join holds the weights that the run replaced, and "
                f"would still be {final_error:.0%} off when the run ends; {REMEDY}"
            )


class EarlyCopies:
    """Create this before the model receives the run's weights, and call `after_join` after that."""

    def __init__(self, model: nn.Module) -> None:
        self._found = _CopyFinder(model).find()
        self._copies: list[_Copy] = []

    def after_join(self, exchanged: Iterable[Tensor] = ()) -> None:
        """Watch the copies that now differ from the model, except those whose tensors the run has replaced too."""
        replaced = set(map(_address, exchanged)) if self._found else set()
        for pairs in self._found:
            distances = [_matrix_distance(copy, original) for copy, original in pairs]
            probe, original = pairs[distances.index(max(distances))]
            if any(distances) and _address(probe) not in replaced:
                values = _sample_values(probe).cpu().clone()
                norm = max(float(values.norm()), float(_sample_values(original).norm()))
                self._copies.append(_Copy(weakref.ref(probe), original, values, error=max(distances) / norm))
        self._found = []

    def after_step(self, step: int, progress: float) -> None:
        """Check the copies if that is due."""
        if step % CHECK_EVERY_STEPS == 0:
            self._copies = [copy for copy in self._copies if not copy.check(progress)]


class _CopyFinder:
    """Searches all objects of the process for modules, lists and dictionaries whose tensors equal the model's."""

    def __init__(self, model: nn.Module) -> None:
        self._trained = [parameter for parameter in model.parameters() if is_trained(parameter)]
        self._state = _state(model)
        self._orders = [self._trained, list(model.parameters()), self._state]
        """The orders in which a script may have listed the model's tensors."""
        self._shapes = {tensor.shape for tensor in self._state}
        self._signatures: dict[int, Signature] = {}

    def find(self) -> list[Pairs]:
        """Return all copies. Tensors that are the model's own, or that an optimizer trains, are no copies."""
        is_readable = all(has_address(local_of(parameter)) for parameter in self._trained)
        # A sleeping vLLM has unmapped its copy of the weights, and reading those would ruin the CUDA context.
        if not is_readable or "vllm" in sys.modules:
            return []
        objects = _objects_except_tuples()
        known_addresses = {_address(tensor) for tensor in (*self._trained, *_optimized_tensors(objects))}
        trained_ids = set(map(id, self._trained))
        copies = []
        for tensors in sorted(self._containers(objects), key=len, reverse=True):
            if all(_address(tensor) in known_addresses for tensor in tensors):
                continue
            pairs = [
                (copy, original)
                for copy, original in self._match(tensors)
                if id(original) in trained_ids and _address(copy) not in known_addresses
            ]
            # Constant tensors prove nothing: all fresh norm layers are equal.
            if any(self._has_varied_values(original) for _, original in pairs):
                copies.append(pairs)
                known_addresses.update(_address(copy) for copy, _ in pairs)
        return copies

    def _containers(self, objects: list[Any]) -> Iterator[list[Tensor]]:
        """Yield the tensors of each module, list and dictionary whose shapes all occur in the model."""
        for candidate in objects:
            # `isinstance` is avoided throughout, because it runs code in proxy objects.
            kind = type(candidate)
            if kind is list or issubclass(kind, dict):
                items = dict.values(candidate) if issubclass(kind, dict) else candidate
                first = next(iter(items), None)
                if not issubclass(type(first), Tensor) or len(items) > len(self._state):
                    continue
                tensors = list(items)
            elif issubclass(kind, nn.Module) and "_parameters" in vars(candidate):
                tensors = list(nn.Module.parameters(candidate))
            else:
                continue
            # A matrix is required, because a data set may have millions of vectors in the shape of a bias.
            if all(map(self._may_be_a_copy, tensors)) and any(tensor.ndim > 1 for tensor in tensors):
                yield tensors

    def _may_be_a_copy(self, tensor: Any) -> bool:
        return issubclass(type(tensor), Tensor) and not nn.parameter.is_lazy(tensor) and tensor.shape in self._shapes

    def _match(self, tensors: Sequence[Tensor]) -> Pairs:
        """Return the tensors with their originals, if they equal consecutive tensors of the model."""
        for order in self._orders:
            for start in range(len(order) - len(tensors) + 1):
                if all(self._are_equal(tensor, order[index]) for index, tensor in enumerate(tensors, start)):
                    return list(zip(tensors, order[start:], strict=False))
        return []

    def _are_equal(self, copy: Tensor, original: Tensor) -> bool:
        if copy.shape != original.shape:
            return False
        return copy is original or self._signature(copy) == self._signature(original)

    def _has_varied_values(self, tensor: Tensor) -> bool:
        _, values = self._signature(tensor)
        return len(set(values)) > 1

    def _signature(self, tensor: Tensor) -> Signature:
        if id(tensor) not in self._signatures:
            is_readable = tensor.is_floating_point() and has_address(local_of(tensor))
            values = tuple(_sample_in_bf16(tensor).tolist()) if is_readable else ()
            self._signatures[id(tensor)] = (tuple(local_of(tensor).shape), values)
        return self._signatures[id(tensor)]


def _optimized_tensors(objects: list[Any]) -> Iterator[Tensor]:
    for candidate in objects:
        if issubclass(type(candidate), torch.optim.Optimizer):
            for group in vars(candidate).get("param_groups", ()):
                yield from group["params"]


def _matrix_distance(copy: Tensor, original: Tensor) -> float:
    """Return the distance between samples of two tensors; 0 for vectors, which make poor probes."""
    if original.ndim <= 1:
        return 0.0
    return float((_sample_in_bf16(copy) - _sample_in_bf16(original)).norm())


def _objects_except_tuples() -> list[Any]:
    """Return all objects that the garbage collector tracks, except tuples.

    A reference to a tuple that another thread is still building raises SystemError in that thread. So listing,
    filtering and releasing happen in one C-level call, during which no other thread runs.
    """
    everything = list[Any]()
    kept = list[Any]()
    # These two iterators are lazy. They do their work only within the call of `list` below.
    all_objects = chain.from_iterable(starmap(gc.get_objects, [()]))
    non_tuples = compress(everything, map(operator.is_not, map(type, everything), repeat(tuple)))
    steps = partial(everything.extend, all_objects), partial(kept.extend, non_tuples), everything.clear
    list(map(operator.methodcaller("__call__"), steps))
    # `kept` is itself among the objects, and that cycle would keep all of them alive.
    found = kept.copy()
    kept.clear()
    return found


def _state(model: nn.Module) -> list[Tensor]:
    """Return the model's tensors in the order of its `state_dict`, without the hooks that this would run."""
    found = []
    for _, module in model.named_modules(remove_duplicate=False):
        buffers = [buffer for name, buffer in module._buffers.items() if name not in module._non_persistent_buffers_set]
        found += [tensor for tensor in (*module._parameters.values(), *buffers) if tensor is not None]
    return found


def _address(tensor: Tensor) -> int:
    local = local_of(tensor)
    return int(local.data_ptr()) if has_address(local) else id(tensor)


def _sample_values(tensor: Tensor) -> Tensor:
    return sample(local_of(tensor), VALUES)


def _sample_in_bf16(tensor: Tensor) -> Tensor:
    return _sample_values(tensor).cpu().to(torch.bfloat16).float()
