"""Reads safetensors files: one, or a folder of Hugging Face with several."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from safetensors import safe_open


class WeightFiles:
    """Tensors by name, from any number of open files."""

    def __init__(self, files: list[Any]) -> None:
        self._file_of = {name: file for file in files for name in file.keys()}  # noqa: SIM118

    def keys(self) -> set[str]:
        return set(self._file_of)

    def get_tensor(self, name: str) -> Any:
        return self._file_of[name].get_tensor(name)

    def get_slice(self, name: str) -> Any:
        return self._file_of[name].get_slice(name)


@contextmanager
def open_weights(path: Path) -> Iterator[WeightFiles]:
    """Open a file, or all `*.safetensors` of a folder. Raises OSError or SafetensorError if that is impossible."""
    import ml_dtypes  # noqa: F401  (it adds bfloat16 to numpy, and is too slow to import in every process)

    paths = sorted(path.glob("*.safetensors")) if path.is_dir() else [path]
    with ExitStack() as stack:
        yield WeightFiles([stack.enter_context(safe_open(os.fspath(each), framework="numpy")) for each in paths])
