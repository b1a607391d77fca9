"""A learner's requests for the rows of a data set."""

from __future__ import annotations

from typing import Any

from atoll.protocol.file_messages import DataSet, FilesRequest, LeaseRequest, Source


def rows_request(number: int, rows: int, wanted: int = 5, least: int = 1, key: int = 0, **dataset: Any) -> FilesRequest:
    """Return a request that lists its data set. `dataset` has further fields of `DataSet`."""
    source = Source.of_dataset(key, DataSet(rows, **dataset))
    return FilesRequest(number, wants=(LeaseRequest(key, lead_parts=least, wanted_rows=wanted),), sources=(source,))
