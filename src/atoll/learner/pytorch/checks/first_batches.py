"""A checksum of a learner's first inputs, by which the syncer recognizes learners that train on the same batches.

Their deltas would not show it, because they differ as soon as one learner is faster or joins later.

The inputs stay hidden if the script compiles its whole step, or calls only parts of its model. Its batches are then
taken to be its own if it has read `learner.data_seed`, or draws from the host's global generators.
"""

import itertools
import zlib
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from atoll.learner.exchange.model_fragments import odd_stride
from atoll.learner.pytorch.checks.open_loaders import OpenLoaders
from atoll.learner.pytorch.data.fingerprint import leaves_of
from atoll.learner.pytorch.flat import sample
from atoll.learner.pytorch.gpu.streams import AsyncHostCopy
from atoll.learner.random_seeds import python_and_numpy_states
from atoll.protocol.messages import HIDDEN_BATCHES

BATCHES = 3
PASSES_MAX = 8
"""Forward passes that are sampled in each batch."""
LEAVES_MAX = 1024
"""Tensors, arrays and texts that are sampled in each batch."""
VALUES = 256


class FirstBatches:
    """Watches a few batches. It begins after the first step, so that a compiled model is traced without its hook.

    Args:
        model: The model that the script has joined with.
        loaders: The loaders that the script has read so far.
        is_seeded: Whether the script's data has the learner's seed.
        may_sample: Whether tensors can be read without waiting for their device.
    """

    def __init__(
        self, model: nn.Module, loaders: OpenLoaders, *, is_seeded: bool = False, may_sample: bool = True
    ) -> None:
        loaders.end_first_step()
        self._loaders = loaders
        self._loader_checksum = 0
        self._is_seeded = is_seeded
        self._generator_states = _generator_states()
        self._batches = 0
        self._copies: list[AsyncHostCopy] = []
        self._host_samples: list[bytes] = []
        self._numbers: list[Any] = []
        """Plain numbers among the inputs. They may be the data, but also a step count that is equal everywhere."""
        self._inputs: list[Any] = []
        self._has_hidden_input = False
        self._hook: Any = None
        if may_sample and not isinstance(model, torch.jit.ScriptModule):
            self._hook = model.register_forward_pre_hook(partial(_record, self._inputs), with_kwargs=True)

    def after_batch(self) -> None:
        """Sample the inputs of the batch that has just ended."""
        if self._batches == BATCHES:
            return
        try:
            for leaf in itertools.islice(leaves_of(self._inputs), LEAVES_MAX):
                self._sample(leaf)
        except Exception:  # An input may be any object of the script.
            self._has_hidden_input = True
        self._inputs.clear()
        self._batches += 1
        if self._batches == BATCHES:
            self._is_seeded |= _generator_states() != self._generator_states
            self._loader_checksum = _checksum_of(self._loaders.continued)
            self.close()

    def _sample(self, leaf: Any) -> None:
        if type(leaf) is Tensor and leaf.layout == torch.strided:
            self._copies.append(AsyncHostCopy(sample(leaf, VALUES)))
        elif isinstance(leaf, np.ndarray):
            self._host_samples.append(repr(leaf.flat[:: odd_stride(leaf.size, VALUES)].tolist()).encode())
        elif isinstance(leaf, str | bytes):
            self._host_samples.append(ascii(leaf).encode())
        elif isinstance(leaf, int | float | np.generic):
            self._numbers.append(leaf)
        elif leaf is not None:  # The data may be in here, beside noise that is equal.
            self._has_hidden_input = True

    def checksum(self) -> int:
        """Return the value of `Report.first_batches`."""
        if self._batches < BATCHES or not all(copy.ready for copy in self._copies):
            return 0
        if self._loader_checksum:
            return self._loader_checksum
        samples = [*(copy.get().numpy().tobytes() for copy in self._copies), *self._host_samples]
        # If all batches look alike, the data must reach the model in another way.
        has_seen_data = len(set(samples)) > len(samples) / BATCHES and not self._has_hidden_input
        if has_seen_data:
            return zlib.crc32(b"".join([*samples, ascii(self._numbers).encode()]))
        return 0 if self._is_seeded else HIDDEN_BATCHES

    def close(self) -> None:
        self._loaders.close()
        if self._hook is not None:
            self._hook.remove()


def _checksum_of(batches: list[Any]) -> int:
    """Return a checksum of the tensors on the host in these batches; 0 if they have none."""
    leaves = itertools.islice(leaves_of(batches), LEAVES_MAX)
    tensors = (leaf for leaf in leaves if type(leaf) is Tensor and leaf.layout == torch.strided and leaf.is_cpu)
    return zlib.crc32(b"".join(sample(tensor, VALUES).numpy().tobytes() for tensor in tensors))


def _generator_states() -> tuple[bytes, ...]:
    """Return the states of the host's global generators. That of a GPU would also change with dropout."""
    return (*python_and_numpy_states(), torch.get_rng_state().numpy().tobytes())


def _record(inputs: list[Any], _: nn.Module, *arguments: Any) -> None:
    if not torch.compiler.is_compiling() and torch.is_grad_enabled() and len(inputs) < PASSES_MAX:
        inputs.append(arguments)
