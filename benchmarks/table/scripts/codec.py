"""Prints the CPU nanoseconds per value to encode an upload in four bits, and to decode and check it.

It takes the number of values, and also runs on the source of version 0.11.
"""

import asyncio
import sys
import time

import ml_dtypes
import numpy as np

from atoll.protocol.quantized import encode_range
from atoll.syncer.shard.arrivals import Arrival
from atoll.tensors.layout import TensorSpec, make_layout
from atoll.tensors.ranges import Grid

TIMED_VALUES = 2**25


class NoThreads:
    """Stands in for the syncer's pool."""

    def begin(self, work):
        future = asyncio.get_running_loop().create_future()
        future.set_result(work())
        return future


async def main(size: int) -> None:
    grid = Grid(make_layout([TensorSpec("w", (size,), "float32")], 1).fragments[0], "bf16")
    values = 1e-3 * np.random.default_rng(0).standard_normal(size, dtype=np.float32)
    data = values.astype(ml_dtypes.bfloat16).view(np.uint8).data
    encode_ns = []
    decode_ns = []
    for _ in range(max(5, TIMED_VALUES // size)):
        began_ns = time.process_time_ns()
        codes = [encode_range(data[grid.bytes_of(index)], None, span, 4)[0] for index, span in enumerate(grid.ranges)]
        encode_ns.append(time.process_time_ns() - began_ns)
        code = np.frombuffer(b"".join(codes), np.uint8)
        began_ns = time.process_time_ns()
        _, inspected = await Arrival(None, None, grid, "bf16")._decode(code, NoThreads())
        decode_ns.append(time.process_time_ns() - began_ns)
        assert len(inspected) == len(grid)
    print(np.median(encode_ns) / size, np.median(decode_ns) / size)


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1])))
