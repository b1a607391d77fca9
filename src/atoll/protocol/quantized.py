"""The codec of contributions (R20) and updates (R19): a uniform grid, entropy coded with zstd.

A payload is coded range by range, by itself or as its difference to a base. The encoder replaces the values with what
the decoder will compute, so both sides hold the same bits, and the sender knows what is left to send later.

A range is the length of a zstd frame in 4 bytes, and the frame. That holds the scales (fp32), the tensors that are not
quantized, and the symbols and overflow of `kernels.pack`. docs/internals/numerics.md, section 10, defines the numbers.
"""

from __future__ import annotations

import numpy as np
import zstandard

from atoll.protocol.validation import WireError
from atoll.tensors import kernels
from atoll.tensors.bits import LEVELS, QUANTIZED_VALUES_MIN
from atoll.tensors.hashing import Data, Sliced, Writable
from atoll.tensors.ranges import Grid, Range

LENGTH_BYTES = SCALE_BYTES = 4
ZSTD = zstandard.ZstdCompressionParameters(strategy=zstandard.STRATEGY_FAST, min_match=7, hash_log=6, window_log=17)
"""Mostly Huffman coding: repetitions in noise are accidental, and referring to them costs more than it saves."""
NO_LEVELS = np.empty(0, dtype=np.int8)


def encode_range(data: Data, base: Data | None, found: Range, bits: int) -> tuple[bytes, memoryview] | None:
    """Return the code of a range and the bytes that it decodes to, or None if a value is not finite or too large.

    data, base: the range's bytes in a bf16 payload. With a base, the difference to it is quantized.
    """
    values = _words(data).copy()
    old = None if base is None else _words(base)
    quantized, exact = _slices(found)
    levels = [NO_LEVELS]
    scales = []
    for at in quantized:
        before = None if old is None else old[at]
        own_levels, own_scales = kernels.quantize(values[at], before, LEVELS[bits].spacing)
        if not np.isfinite(own_scales).all():
            return None
        kernels.dequantize(own_levels, own_scales, before, values[at])
        levels.append(own_levels)
        scales.append(own_scales)
    head = b"".join(each.data for each in (*scales, *(values[at] for at in exact)))
    return _compress(head, *(each.data for each in kernels.pack(np.concatenate(levels)))), values.data.cast("B")


def decode(code: memoryview, base: Sliced | None, grid: Grid, target: Writable, *, chain_max: int = 1) -> None:
    """Decode a payload into `target`. Needs memory for one range, whatever the code says. Raises WireError.

    chain_max: the code may hold this many differences, each to the result of the one before.
    """
    for _ in range(chain_max):
        frames, code = frames_of(code, grid)
        for index, frame in enumerate(frames):
            at = grid.bytes_of(index)
            target[at] = decode_range(frame, None if base is None else _words(base[at]), grid.ranges[index])
        if not code:
            return
        base = target
    raise WireError(f"a quantized payload continues for {len(code)} bytes after its end")


def frames_of(code: memoryview, grid: Grid) -> tuple[list[memoryview], memoryview]:
    """Return the code of each range, and the bytes that follow. Raises WireError."""
    frames = []
    for _ in grid.ranges:
        if (end := LENGTH_BYTES + int.from_bytes(code[:LENGTH_BYTES], "little")) > len(code):
            raise WireError(f"a quantized range needs {end} bytes, but only {len(code)} arrived")
        frames.append(code[LENGTH_BYTES:end])
        code = code[end:]
    return frames, code


def decode_range(frame: memoryview, old: np.ndarray | None, found: Range) -> memoryview:
    """Return the payload of one range. old: its values before a difference, as 16-bit words. Raises WireError."""
    quantized, exact = _slices(found)
    count = sum(map(_length, quantized))
    exact_words = sum(map(_length, exact))
    blocks = sum(kernels.blocks(_length(at)) for at in quantized)
    ends = np.cumsum([SCALE_BYTES * blocks, 2 * exact_words, -(-count // 4)])
    scales, words, symbols, overflow = np.split(_decompress(frame, int(ends[-1]), int(ends[-1]) + count), ends)
    scales = scales.view(np.float32)
    words = words.view(np.uint16)
    levels = kernels.unpack(symbols, overflow, count)
    if levels is None or not np.isfinite(scales).all():
        raise WireError("a quantized range has a scale that is not finite, or too few or too many levels")
    values = np.empty(count + exact_words, dtype=np.uint16)
    for at in exact:
        values[at] = words[: _length(at)]
        words = words[_length(at) :]
    for at in quantized:
        size = _length(at)
        own_blocks = kernels.blocks(_length(at))
        kernels.dequantize(levels[:size], scales[:own_blocks], None if old is None else old[at], values[at])
        levels = levels[size:]
        scales = scales[own_blocks:]
    return values.data.cast("B")


def _slices(found: Range) -> tuple[list[slice], list[slice]]:
    """Return the parts of a range that are quantized and those that are not, in 16-bit words."""
    if not found.trained:
        return [], [slice(0, 2 * (found.stop - found.start))]
    parts = [slice(segment.start - found.start, segment.stop - found.start) for segment in found.segments]
    large = [at for at in parts if _length(at) >= QUANTIZED_VALUES_MIN]
    return large, [at for at in parts if _length(at) < QUANTIZED_VALUES_MIN]


def _length(at: slice) -> int:
    return int(at.stop - at.start)


def _words(data: Data) -> np.ndarray:
    return np.require(np.frombuffer(data, dtype=np.uint16), requirements="A")


def _compress(*streams: Data) -> bytes:
    """Each stream begins a zstd block, and so gets a Huffman code of its own."""
    coder = zstandard.ZstdCompressor(compression_params=ZSTD).compressobj(size=sum(map(len, streams)))
    blocks = [coder.compress(each) + coder.flush(zstandard.COMPRESSOBJ_FLUSH_BLOCK) for each in streams]
    frame = b"".join([*blocks, coder.flush()])
    return len(frame).to_bytes(LENGTH_BYTES, "little") + frame


def _decompress(frame: memoryview, least_bytes: int, most_bytes: int) -> np.ndarray:
    try:
        size_bytes = zstandard.get_frame_parameters(frame).content_size
        if not least_bytes <= size_bytes <= most_bytes:
            raise WireError(f"a quantized range holds {size_bytes} bytes, not {least_bytes} to {most_bytes}")
        content = zstandard.ZstdDecompressor().decompress(frame, allow_extra_data=False)
    except zstandard.ZstdError as error:
        raise WireError(f"a quantized range cannot be read: {error}") from error
    if len(content) != size_bytes:  # zstd has skippable frames, which have no content
        raise WireError(f"a quantized range holds {len(content)} bytes, not {size_bytes}")
    return np.frombuffer(content, dtype=np.uint8)
