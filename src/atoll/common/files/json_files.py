"""Decodes stored JSON, so that every kind of damage raises the same error."""

import msgspec

from atoll.common.files.bucket import Location
from atoll.common.files.store_errors import read_start

FILE_BYTES_MAX = 64 * 1024 * 1024


def decode_json[T](data: bytes, kind: type[T]) -> T:
    """Return the value in `data`. Raises msgspec.DecodeError."""
    try:
        return msgspec.json.decode(data, type=kind)
    except RecursionError:
        raise msgspec.DecodeError("it is nested too deeply") from None
    except UnicodeDecodeError:
        raise msgspec.DecodeError("it is not UTF-8") from None


def read_json[T](file: Location, kind: type[T], bytes_max: int = FILE_BYTES_MAX) -> T:
    """Return the value in a file. Raises OSError or msgspec.DecodeError."""
    data = read_start(file, bytes_max + 1)
    if len(data) > bytes_max:
        raise msgspec.DecodeError(f"it has more than {bytes_max} bytes")
    return decode_json(data, kind)
