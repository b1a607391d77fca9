"""Speed and size of the codec on one core, for normally distributed changes. `python -m benchmarks.speed.quantized`"""

from __future__ import annotations

import argparse
import timeit

import numpy as np

from atoll.common.allocator import tune_allocator
from atoll.protocol.quantized import decode, encode_range
from atoll.tensors.bits import LEVELS
from atoll.tensors.kernels_numpy import narrowed
from atoll.tensors.layout import TensorSpec, make_layout
from atoll.tensors.ranges import Grid
from benchmarks.common import circumstances, write

VALUES = 2**25
GRID = Grid(make_layout([TensorSpec("t", (VALUES,), "float32")], 1).fragments[0], "bf16")


def encode(data: memoryview, base: memoryview, bits: int) -> bytes:
    spans = zip(map(GRID.bytes_of, range(len(GRID))), GRID.ranges, strict=True)
    return b"".join(coded[0] for at, found in spans if (coded := encode_range(data[at], base[at], found, bits)))


def measure(data: memoryview, base: memoryview, bits: int) -> dict[str, float]:
    code, target = memoryview(encode(data, base, bits)), memoryview(bytearray(len(data)))
    works = {"encode": lambda: encode(data, base, bits), "decode": lambda: decode(code, base, GRID, target)}
    times_s = {name: min(timeit.repeat(work, number=1, repeat=3)) for name, work in works.items()}
    speeds = {f"{name}_million_per_s": round(VALUES / 1e6 / time_s) for name, time_s in times_s.items()}
    return {"bits_per_value": round(8 * len(code) / VALUES, 2), **speeds}


def main() -> None:
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    tune_allocator()
    weights, change = np.random.default_rng(0).standard_normal((2, VALUES), dtype=np.float32)
    data, base = (narrowed(each, np.dtype(np.uint16)).data.cast("B") for each in (weights + change / 10, weights))
    write("quantized", circumstances() | {f"bits={bits}": measure(data, base, bits) for bits in LEVELS})


if __name__ == "__main__":
    main()
