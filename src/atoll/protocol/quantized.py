"""The codec of contributions (R20) and updates (R19): a uniform grid, entropy coded with zstd.

A payload is coded range by range, by itself or as its difference to a base. The encoder replaces the values with what
the decoder will compute, so both sides hold the same bits, and the sender can send the rounding error later.

The code of a range is a 4-byte length and a zstd frame of that length. The frame holds, in this order:

    scales     one fp32 per block of quantized values
    exact      the tensors that are not quantized
    symbols    four bits per quantized value (`kernels.pack`)
    overflow   one byte for each level that four bits cannot express

docs/internals/numerics.md, section 10, defines the numbers.
"""

import math

import numpy as np
import zstandard

from atoll.protocol.validation import WireError
from atoll.tensors import kernels
from atoll.tensors.bits import PRECISIONS, QUANTIZED_VALUES_MIN
from atoll.tensors.hashing import Data, Sliced, Writable
from atoll.tensors.ranges import Grid, Range

LENGTH_BYTES = 4
SCALE_BYTES = 4
WORD_BYTES = 2
LEVELS_PER_SYMBOL_BYTE = 2
ZSTD = zstandard.ZstdCompressionParameters(strategy=zstandard.STRATEGY_FAST, min_match=7, hash_log=6, window_log=17)
"""Settings that reduce zstd to little more than Huffman coding. The data is noise, so it has no useful repetitions."""


def encode_range(data: Data, base: Data | None, value_range: Range, bits: int) -> tuple[bytes, memoryview] | None:
    """Return the code of a range and the bytes that it decodes to, or None if a value is not finite or too large.

    Args:
        data: The range's bytes in a bf16 payload.
        base: Earlier bytes of the same range. If given, only the difference to them is quantized.
        value_range: The range.
        bits: The precision, a key of PRECISIONS.
    """
    values = _words(data)
    base_values = None if base is None else _words(base)
    quantized, exact = _split_by_quantization(value_range)
    rounded = np.empty_like(values)
    levels = np.empty(_padded_count(quantized), dtype=np.int8)
    unused_levels = levels
    scales = []
    for span in quantized:
        span_levels, unused_levels = np.split(unused_levels, [_length(span)])
        span_base = None if base_values is None else base_values[span]
        span_scales = kernels.quantize(values[span], span_base, PRECISIONS[bits].spacing, span_levels)
        if not np.isfinite(span_scales).all():
            return None
        kernels.dequantize(span_levels, span_scales, span_base, rounded[span])
        scales.append(span_scales)
    unused_levels[:] = 0
    for span in exact:
        rounded[span] = values[span]
    exact_values = [values[span] for span in exact]
    head = b"".join(array.data for array in scales + exact_values)
    symbols, overflow = kernels.pack(levels)
    return _compress(head, symbols.data, overflow.data), rounded.data.cast("B")


def decode(code: memoryview, base: Sliced | None, grid: Grid, target: Writable, *, chain_max: int = 1) -> None:
    """Decode a payload into `target`. Even a hostile code needs memory for only one range. Raises WireError.

    The code may hold up to `chain_max` differences, each to the result of the one before.
    """
    for _ in range(chain_max):
        frames, code = frames_of(code, grid)
        for index, frame in enumerate(frames):
            span = grid.bytes_of(index)
            base_values = None if base is None else _words(base[span])
            values = np.empty((span.stop - span.start) // WORD_BYTES, dtype=np.uint16)
            decode_range(frame, base_values, grid.ranges[index], values)
            target[span] = values.data.cast("B")
        if not code:
            return
        base = target
    raise WireError(f"a quantized payload continues for {len(code)} bytes after its end")


def frames_of(code: memoryview, grid: Grid) -> tuple[list[memoryview], memoryview]:
    """Return the code of each range, and the bytes that follow. Raises WireError."""
    frames = []
    for _ in grid.ranges:
        end = LENGTH_BYTES + int.from_bytes(code[:LENGTH_BYTES], "little")
        if end > len(code):
            raise WireError(f"a quantized range needs {end} bytes, but only {len(code)} arrived")
        frames.append(code[LENGTH_BYTES:end])
        code = code[end:]
    return frames, code


def decode_range(frame: memoryview, base_values: np.ndarray | None, value_range: Range, values: np.ndarray) -> None:
    """Write the payload of one range to `values`. It and the base of a difference are uint16. Raises WireError."""
    quantized, exact = _split_by_quantization(value_range)
    level_count = _padded_count(quantized)
    exact_count = sum(_length(span) for span in exact)
    block_count = sum(kernels.blocks(_length(span)) for span in quantized)

    scales_end = SCALE_BYTES * block_count
    exact_end = scales_end + WORD_BYTES * exact_count
    symbols_end = exact_end + level_count // LEVELS_PER_SYMBOL_BYTE
    content = _decompress(frame, least_bytes=symbols_end, most_bytes=symbols_end + level_count)
    scales = content[:scales_end].view(np.float32)
    exact_words = content[scales_end:exact_end].view(np.uint16)
    levels = kernels.unpack(content[exact_end:symbols_end], content[symbols_end:])
    if levels is None or not np.isfinite(scales).all():
        raise WireError("a quantized range has a scale that is not finite, or too few or too many levels")

    for span in exact:
        size = _length(span)
        values[span] = exact_words[:size]
        exact_words = exact_words[size:]
    for span in quantized:
        size = _length(span)
        blocks = kernels.blocks(size)
        span_base = None if base_values is None else base_values[span]
        kernels.dequantize(levels[:size], scales[:blocks], span_base, values[span])
        levels = levels[size:]
        scales = scales[blocks:]


def _split_by_quantization(value_range: Range) -> tuple[list[slice], list[slice]]:
    """Return the spans of a range that are quantized and those that are not, in 16-bit words."""
    start = value_range.start
    if not value_range.trained:
        return [], [slice(0, 2 * (value_range.stop - start))]  # a buffer's fp32 values take two words each
    spans = [slice(segment.start - start, segment.stop - start) for segment in value_range.segments]
    large = [span for span in spans if _length(span) >= QUANTIZED_VALUES_MIN]
    small = [span for span in spans if _length(span) < QUANTIZED_VALUES_MIN]
    return large, small


def _padded_count(quantized: list[slice]) -> int:
    """Return the number of levels in a frame. Zeros fill their last group."""
    groups = math.ceil(sum(map(_length, quantized)) / kernels.GROUP_LEVELS)
    return groups * kernels.GROUP_LEVELS


def _length(span: slice) -> int:
    return int(span.stop - span.start)


def _words(data: Data) -> np.ndarray:
    """Return the bytes as an aligned uint16 array."""
    return np.require(np.frombuffer(data, dtype=np.uint16), requirements="A")


def _compress(*streams: Data) -> bytes:
    """Return a length prefix and one zstd frame. Each stream begins a new block, and so gets its own Huffman code."""
    coder = zstandard.ZstdCompressor(compression_params=ZSTD).compressobj(size=sum(map(len, streams)))
    blocks = [coder.compress(stream) + coder.flush(zstandard.COMPRESSOBJ_FLUSH_BLOCK) for stream in streams]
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
