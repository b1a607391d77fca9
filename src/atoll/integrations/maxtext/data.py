"""Divides MaxText's Grain data: its own transforms tokenize and pack what the readers of leased files yield."""

import math
import zlib
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import Any

import grain.python as grain
import jax
from maxtext.input_pipeline import arrayrecord_utils, input_pipeline_utils, multihost_dataloading
from maxtext.input_pipeline import grain_data_processing as loading
from maxtext.input_pipeline.synthetic_data_processing import PlaceHolderDataIterator

from atoll.learner.api import running_learners
from atoll.learner.data.file_stream import Inputs, leased_batches
from atoll.learner.data.sources import Raw
from atoll.plugin import FileSource, SampleChunk, Slice, chunks_of
from atoll.plugin.grain import RowFiles, SampleDataset


def _checksum(row: Any) -> int:
    return zlib.crc32(ascii(row).encode())


def _record_sources(config: Any) -> Iterator[FileSource]:
    """Yield the sources of a mix of ArrayRecord files. As in MaxText, each is shuffled as a whole."""
    _, patterns, weights = arrayrecord_utils.parse_arrayrecord_patterns(
        config.grain_train_files, config.grain_train_mixture_config_path
    )
    weights = weights or [1.0]
    storage = config.grain_index_storage_option
    reader_options = {"index_storage_option": storage} if storage else storage
    for pattern, weight in zip(patterns, weights, strict=True):
        files = loading.find_data_files(pattern, config.hf_access_token)
        rows = grain.MapDataset.source(grain.ArrayRecordDataSource(files, reader_options))
        if config.enable_data_shuffling:
            rows = rows.shuffle(config.data_shuffle_seed)
        # The config's threads and buffer are for the whole mix.
        share = weight / sum(weights)
        threads = math.ceil(share * config.grain_num_threads)
        buffer_size = math.ceil(share * config.grain_prefetch_buffer_size)
        options = grain.ReadOptions(threads, buffer_size)
        source = RowFiles(rows, options, _checksum, is_mixed=config.enable_data_shuffling)
        source.weight = share
        yield source


class ParquetFiles(FileSource):
    """Files that are read from their start, several at a time."""

    def __init__(self, config: Any) -> None:
        self._config = config
        self.labels = loading.find_data_files(config.grain_train_files, config.hf_access_token)
        self.shuffles = config.enable_data_shuffling
        self.width = max(1, config.grain_num_threads)

    def _rows(self, file: int) -> Iterator[Any]:
        token = self._config.hf_access_token
        rows: Iterable[Any] = input_pipeline_utils.make_parquet_iter_dataset(self.labels[file], token)
        return iter(rows)

    def chunks(self, part: Slice) -> Iterator[SampleChunk]:
        return chunks_of(self._rows(part.file), part)

    def process(self, raws: list[Raw], seed: int) -> Iterator[Any]:
        rows: Iterable[Any] = SampleDataset(super().process(raws, seed))
        if not self.shuffles:
            return iter(rows)
        window_size = self._config.grain_shuffle_buffer_size
        shuffled: Iterable[Any] = grain.experimental.WindowShuffleIterDataset(rows, window_size=window_size, seed=seed)
        return iter(shuffled)

    def checksum(self, file: int) -> int | None:
        return next(map(_checksum, self._rows(file)), None)


class SharedBatches(PlaceHolderDataIterator):  # type: ignore[misc]
    """The `Files` of one process, and its iterator.

    The base class keeps MaxText from saving the iterator in checkpoints, because the run stores the position.
    `file_instructions`, the record counts that MaxText passes on several hosts, are unused: Grain reads them itself.
    """

    workers = 1
    prefetched = 0

    def __init__(self, config: Any, mesh: Any, process_indices: list[int], file_instructions: Any = None) -> None:
        self._config = config
        self._mesh = mesh
        self.rank = process_indices.index(jax.process_index())
        self.ranks = len(process_indices)
        is_parquet = config.grain_file_type == "parquet"
        self.sources: Sequence[FileSource] = [ParquetFiles(config)] if is_parquet else list(_record_sources(config))
        self._batches = leased_batches(self)
        self._newest = None

    def batches(self, inputs: Inputs, seed: int) -> Any:
        config = self._config
        sources = [SampleDataset(inputs.samples(index)) for index in range(len(self.sources))]
        weights = [source.weight for source in self.sources]
        dataset = grain.IterDataset.mix(sources, weights) if len(sources) > 1 else sources[0]
        build_pipeline = loading._get_pipeline_fn(config)
        return build_pipeline(
            dataset=dataset,
            config=config,
            data_columns=config.train_data_columns,
            tokenize=config.tokenize_train_data,
            grain_worker_count=0,  # Grain's workers cannot receive the shared memory of a feed.
            grain_per_worker_buffer_size=1,
        )

    def __next__(self) -> Any:
        if running_learners():  # After the run, one more iteration only evaluates, and gets the last batch again.
            self._newest = next(self._batches)
        to_global_array = partial(multihost_dataloading._form_global_array, global_mesh=self._mesh)
        return jax.tree.map_with_path(to_global_array, self._newest)
