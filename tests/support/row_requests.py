"""A learner's requests for the rows of a data set."""

from __future__ import annotations

from typing import Any

from atoll.protocol.data_messages import DataRequest, DataSet, LeaseRequest, Source


def rows_request(number: int, rows: int, wanted: int = 5, least: int = 1, key: int = 0, **dataset: Any) -> DataRequest:
    """Return a request that lists its data set. `dataset` has further fields of `DataSet`."""
    source = Source.of_dataset(key, DataSet(rows, **dataset))
    return DataRequest(number, wants=(LeaseRequest(key, lead_parts=least, wanted_rows=wanted),), sources=(source,))
