"""Reads a model tensor by tensor, from one safetensors file or from a folder as `from_pretrained` reads it."""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from math import prod
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from safetensors import safe_open

from atoll.common.files.bucket import has_folder, is_present
from atoll.common.files.json_files import read_json
from atoll.errors import LayoutError

MODEL_FILE = "model.safetensors"
INDEX_FILE = "model.safetensors.index.json"
BEST_FILE = "best.safetensors"
"""The model with the lowest `--eval` loss."""
NUMBERED_FILE = re.compile(r"model-\d{5}-of-\d{5}\.safetensors")
TENSOR_COUNT_KEY = "tensor_count"
"""Metadata of each file: the number of tensors in the whole model. Files of Atoll 0.11 and older lack it."""
MAPPED_VALUES_MAX = 2**24
"""Values to read before reopening a file, because its mapped pages count as process memory until it is closed."""


class _Index(msgspec.Struct):
    weight_map: dict[str, str]


class _Tensor(NamedTuple):
    path: Path
    shape: tuple[int, ...]
    dtype: str


class WeightFiles:
    """The tensors of a model's files, by name. Methods raise OSError or SafetensorError.

    Args:
        paths: The files.
        framework: "numpy" or "pt", as for `safe_open`.
    """

    def __init__(self, paths: list[Path], framework: str) -> None:
        self._framework = framework
        self._tensors: dict[str, _Tensor] = {}
        self._file: Any = None
        self._path: Path | None = None
        self._mapped_values = 0
        self.metadata: dict[str, str] = {}
        for path in paths:
            file = self._open(path)
            for name in file.keys():  # noqa: SIM118
                found = file.get_slice(name)
                self._tensors[name] = _Tensor(path, tuple(found.get_shape()), found.get_dtype())

    def names(self) -> list[str]:
        """Return the names of all tensors, file by file."""
        return list(self._tensors)

    def __contains__(self, name: str) -> bool:
        return name in self._tensors

    def shape(self, name: str) -> tuple[int, ...]:
        return self._tensors[name].shape

    def dtype(self, name: str) -> str:
        """Return the dtype as safetensors spells it, such as F32."""
        return self._tensors[name].dtype

    def get_tensor(self, name: str) -> Any:
        return self._file_of(name).get_tensor(name)

    def get_slice(self, name: str) -> Any:
        """Return an object that reads only the values that it is indexed with."""
        return self._file_of(name).get_slice(name)

    def check_complete(self, path: Path) -> None:
        """Raise LayoutError if the run has written more tensors than these files have. `path` is for the message."""
        written = self.metadata.get(TENSOR_COUNT_KEY, "")
        if written.isdecimal() and len(self._tensors) < int(written):
            raise LayoutError(
                f"{path} has only {len(self._tensors)} of the run's {written} tensors; pass the folder of the whole "
                "model, or export it again"
            )

    def close(self) -> None:
        self._file = None
        self._path = None

    def _file_of(self, name: str) -> Any:
        """Return the open file that holds a tensor. After many values, reopen the file to release its mapped pages."""
        tensor = self._tensors[name]
        if tensor.path != self._path or self._mapped_values > MAPPED_VALUES_MAX:
            self._open(tensor.path)
        self._mapped_values += prod(tensor.shape)
        return self._file

    def _open(self, path: Path) -> Any:
        """Make `path` the open file. Raises OSError if it and earlier files hold different model versions."""
        file: Any = safe_open(os.fspath(path), framework=self._framework)
        metadata = dict(file.metadata() or {})
        # If Atoll wrote the model, all its files have equal metadata, which includes the model's hash.
        is_from_atoll = "run_id" in metadata or "run_id" in self.metadata
        has_read_a_file = bool(self._tensors)
        if has_read_a_file and is_from_atoll and metadata != self.metadata:
            raise OSError(f"{path.name} is from another version of the model; read it again, or export it again")
        self._file = file
        self._path = path
        self._mapped_values = 0
        self.metadata = metadata
        return file


@contextmanager
def open_weights(path: Path, framework: str = "numpy") -> Iterator[WeightFiles]:
    """Open a model's file or folder. Raises OSError or SafetensorError if that is impossible."""
    import ml_dtypes  # noqa: F401  (it adds bfloat16 to numpy, and is too slow to import in every process)

    weights = WeightFiles(files_of(path), framework)
    try:
        yield weights
    finally:
        weights.close()


def files_of(path: Path) -> list[Path]:
    """Return the safetensors files of a model. Raises OSError if a folder does not hold one complete model."""
    if not has_folder(path):
        return [path]
    if is_present(path / MODEL_FILE):  # Transformers prefers it too, and may leave an old index beside it.
        return [path / MODEL_FILE]
    if is_present(path / INDEX_FILE):
        return _files_in_index(path / INDEX_FILE)
    indexes = list(path.glob("*.safetensors.index.json"))
    if len(indexes) == 1:
        return _files_in_index(indexes[0])
    found = [file for file in path.glob("*.safetensors") if file.name != BEST_FILE]
    if len(found) != 1 or NUMBERED_FILE.fullmatch(found[0].name):
        raise OSError(f"it has neither {MODEL_FILE} nor {INDEX_FILE}; give the file or folder of one complete model")
    return found


def _files_in_index(index: Path) -> list[Path]:
    """Return the files that an index lists. Raises OSError if it is damaged, or one of them is missing."""
    try:
        weight_map = read_json(index, _Index).weight_map
    except msgspec.DecodeError as error:
        raise OSError(f"{index.name} is damaged; copy the whole folder again") from error
    names = sorted(set(weight_map.values()))
    for name in names:
        if not is_present(index.parent / name):
            raise OSError(f"{name} is missing; copy the whole folder again")
    return [index.parent / name for name in names]
