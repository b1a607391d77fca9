"""Writes every model file: the final model, exports, the models for `--eval`, and a learner's rescued model.

Callers name a model by its file, `NAME.safetensors`. A model above FILE_BYTES_MAX becomes the folder `NAME` instead,
with numbered files and an index as `from_pretrained` reads them. `model.safetensors` is the exception: its numbered
files take its place in the same folder.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import msgspec
import numpy as np

from atoll.common.files.atomic_files import link_or_copy, remove_tree, replacing, sync_directory, write_large
from atoll.common.files.bucket import Location, has_folder, is_present, make_folder
from atoll.storage.models.tensor_file import HEADER_BYTES, TensorEntry, TensorFile
from atoll.storage.models.weight_files import INDEX_FILE, MODEL_FILE, NUMBERED_FILE, TENSOR_COUNT_KEY, files_of
from atoll.tensors.hashing import file_digest
from atoll.tensors.layout import CONSTANT, CONSTANT_BYTES, Fragment, Layout, TensorSpec

FILE_BYTES_MAX = 5 * 10**9
"""Tensor bytes per file. A larger tensor gets a file of its own."""
VALUE_BYTES = {"float64": 8, "float32": 4, "float16": 2, "bfloat16": 2, **CONSTANT_BYTES}


class ModelWriter:
    """The temporary files of a model; see `writing_model`. Methods raise OSError."""

    def __init__(self, path: Location, files: Mapping[str, TensorFile], metadata: Mapping[str, str]) -> None:
        self.path = path
        """The file or folder that the model will be in."""
        self._files = files
        self._metadata = metadata
        self._file_of = {name: file for file in files.values() for name in file.entries}

    def write(self, fragment: Fragment, values: np.ndarray) -> None:
        """Write the values of a fragment, fp32 [fragment.size]."""
        for spec, start, stop in fragment.offsets():
            file = self._file_of[spec.name]
            converted = values[start:stop].astype(file.entries[spec.name].dtype, copy=False)
            file.write(spec.name, converted.view(np.uint8).data, spec.start * converted.itemsize)

    def write_constant(self, spec: TensorSpec) -> None:
        self._file_of[spec.name].write(spec.name, spec.value)

    def finish(self, model_hash: str = "") -> None:
        """Complete the files. Each gets `model_hash`, so that readers can detect a mix of different versions."""
        for file in self._files.values():
            file.finish({**self._metadata, "hash": model_hash})

    def digests(self) -> dict[str, str]:
        """Return the digest of each finished file, by name."""
        return {name: file_digest(file.path) for name, file in self._files.items()}


@contextmanager
def writing_model(file: Location, layout: Layout, metadata: Mapping[str, str], *, fp32: bool) -> Iterator[ModelWriter]:
    """Yield a writer whose files replace the model `file` if the block succeeds. The block must call `finish`.

    Tensors have their canonical names and shapes, and tied ones are stored once.

    Args:
        file: The model's name.
        layout: Its tensors.
        metadata: Goes into the header of each file.
        fp32: Store floating-point tensors in fp32 instead of their own dtypes.

    Raises:
        OSError: The model cannot be written.
    """
    if not fp32:
        import ml_dtypes  # noqa: F401  (it adds bfloat16 to numpy, and is too slow to import in every process)

    groups = _split_into_files([(spec.name, _entry(spec, fp32=fp32)) for spec in layout.tensors()])
    is_split = len(groups) > 1
    if is_split:
        numbered_names = [f"model-{i + 1:05d}-of-{len(groups):05d}.safetensors" for i in range(len(groups))]
        entries_by_file = dict(zip(numbered_names, groups, strict=True))
    else:
        numbered_names = []
        entries_by_file = {file.name: groups[0]}
    metadata = {
        "format": "pt",
        "fingerprint": layout.fingerprint,
        "settings": layout.extra,
        TENSOR_COUNT_KEY: str(sum(map(len, groups))),
        **metadata,
    }
    metadata_bytes = len(msgspec.json.encode(metadata)) + HEADER_BYTES
    with _replacing_model(file, numbered_names) as temporary_paths, ExitStack() as stack:
        files = {
            name: stack.enter_context(closing(TensorFile(temporary_paths[name], entries, metadata_bytes)))
            for name, entries in entries_by_file.items()
        }
        if is_split:
            _write_index(temporary_paths[INDEX_FILE], entries_by_file)
        writer = ModelWriter(_folder_of(file) if is_split else file, files, metadata)
        for spec in layout.constants:
            writer.write_constant(spec)
        yield writer


def copy_model(source: Path, file: Location) -> None:
    """Replace the model `file` with a file or folder that `writing_model` wrote, by hard links where possible."""
    is_split = has_folder(source)
    numbered_names = [path.name for path in files_of(source)] if is_split else []
    with _replacing_model(file, numbered_names) as temporary_paths:
        for name, temporary_path in temporary_paths.items():
            link_or_copy(source / name if is_split else source, temporary_path)
    # Remove the old model's folder, if any. The same model can need several files in fp32, but only one in bf16.
    if not is_split and file.name != MODEL_FILE:
        remove_tree(_folder_of(file))


def remove_model(file: Location) -> None:
    """Delete the model `file`, whether it is one file or a folder."""
    assert file.name != MODEL_FILE, "its folder holds other models too"
    file.unlink(missing_ok=True)
    remove_tree(_folder_of(file))


def find_model(file: Location) -> Location | None:
    """Return the file or folder that holds the model `file`; None if there is no complete one."""
    if is_present(file):
        return file
    folder = _folder_of(file)
    return folder if is_present(folder / INDEX_FILE) else None


def _folder_of(file: Location) -> Location:
    """Return the folder that holds the model `file` if it is split."""
    if file.name == MODEL_FILE:
        return file.parent
    return file.parent / file.name.removesuffix(".safetensors")


def _entry(spec: TensorSpec, *, fp32: bool) -> TensorEntry:
    dtype = "float32" if fp32 and spec.kind != CONSTANT else spec.dtype
    return TensorEntry(dtype, spec.shape, spec.size * VALUE_BYTES[dtype])


def _split_into_files(entries: Sequence[tuple[str, TensorEntry]]) -> list[dict[str, TensorEntry]]:
    """Split tensors into files. Within a file, wider dtypes come first, so that every tensor is aligned."""
    groups = [list[tuple[str, TensorEntry]]()]
    size_bytes = 0
    for name, entry in entries:
        if size_bytes and size_bytes + entry.size_bytes > FILE_BYTES_MAX:
            groups.append([])
            size_bytes = 0
        groups[-1].append((name, entry))
        size_bytes += entry.size_bytes
    return [dict(sorted(group, key=_widest_first)) for group in groups]


def _widest_first(tensor: tuple[str, TensorEntry]) -> int:
    _, entry = tensor
    return -VALUE_BYTES[entry.dtype]


def _write_index(path: Path, groups: Mapping[str, Mapping[str, TensorEntry]]) -> None:
    total_bytes = sum(entry.size_bytes for entries in groups.values() for entry in entries.values())
    weight_map = {name: file for file, entries in groups.items() for name in entries}
    index = msgspec.json.encode({"metadata": {"total_size": total_bytes}, "weight_map": weight_map})
    write_large(path, [msgspec.json.format(index, indent=1) + b"\n"])


@contextmanager
def _replacing_model(file: Location, numbered_names: Sequence[str]) -> Iterator[dict[str, Path]]:
    """Yield a temporary path for each file name: the index and the `numbered_names` files, or else `file` itself.

    Several files cannot be replaced at once. So the old index is removed before the first file is replaced, and the
    new index arrives last: a crash in between leaves a folder that no reader accepts.
    """
    folder = _folder_of(file)
    targets = [folder / name for name in (INDEX_FILE, *numbered_names)] if numbered_names else [file]
    # The stack replaces the targets in reverse order when it exits, so the index comes last.
    with ExitStack() as stack:
        temporary_paths = {}
        for target in targets:
            temporary_paths[target.name] = stack.enter_context(replacing(target, beside=file))
        yield temporary_paths
        if numbered_names:
            make_folder(folder, parents=True)
            _remove_numbered(folder)
            file.unlink(missing_ok=True)
            sync_directory(file.parent)
    if not numbered_names and is_present(folder / INDEX_FILE):  # The new file replaces an older split model.
        _remove_numbered(folder)


def _remove_numbered(folder: Location) -> None:
    """Remove a model of several files, index first. Other files stay."""
    (folder / INDEX_FILE).unlink(missing_ok=True)
    sync_directory(folder)
    paths: list[Location] = list(folder.iterdir())
    for path in paths:
        if NUMBERED_FILE.fullmatch(path.name):
            path.unlink(missing_ok=True)
