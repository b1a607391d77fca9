"""Keeps the copies that transformers makes of a model's tensors out of memory, for `atoll export --like`."""

import ctypes
import mmap
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any

import torch
from torch import Tensor

from atoll.errors import RunError

COPYING_FUNCTIONS = (torch.cat, torch.stack, Tensor.contiguous, Tensor.float, Tensor.to)
COPY_BYTES_MIN = 2**16


class CopiesOnDisk(torch.overrides.TorchFunctionMode):  # type: ignore[misc]
    """Within this context, large copies of tensors move to nameless mapped files, whose pages the kernel can drop."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._error: OSError | None = None

    def __exit__(self, *exception: Any) -> None:
        super().__exit__(*exception)
        if self._error is not None:  # transformers may have turned it into an error about the model.
            raise RunError(f"{self._folder} cannot be written: {self._error.strerror}; free some disk space")

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        is_copy = func in COPYING_FUNCTIONS and not any(result is argument for argument in args)
        if not is_copy or not result.is_cpu or result.requires_grad or result.nbytes < COPY_BYTES_MIN:
            return result
        with suppress(AttributeError):  # Only glibc has it. Its heap fragments, and would keep the earlier copies.
            ctypes.CDLL(None).malloc_trim(0)
        try:
            with TemporaryFile(dir=self._folder) as file:
                file.write(result.flatten().view(torch.uint8).numpy().data)
                file.flush()
                pages = mmap.mmap(file.fileno(), result.nbytes, trackfd=False)
        except OSError as error:
            self._error = error
            raise
        return torch.frombuffer(pages, dtype=result.dtype).view(result.shape)
