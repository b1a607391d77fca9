"""Control messages per second through the wire and back: encode, decode, check. `python -m benchmarks.speed.wire`"""

from __future__ import annotations

import time
from typing import Any

from atoll.protocol import codec
from atoll.protocol.messages import Announce, Counters, Heartbeat, Report, Timings, Version

FRAGMENTS = 24
MESSAGES, ROUNDS = 5000, 7
COUNTERS = Counters(1000, 8_000_000, 2.5e7, tuple(range(1, FRAGMENTS + 1)), (0,) * FRAGMENTS)
TIMINGS = Timings((("parameters", 5), ("capture", 7), ("apply", 7)), 10**9, 10**6, 10**7)
SAMPLES = (
    Report(COUNTERS, TIMINGS, 10**15),
    Announce(700, 2, 3000, Version(1, 120), 1000, 24, 200_000, COUNTERS, 5_000_000),
    Heartbeat(1000, False, 10**9),
)


def there_and_back(message: Any) -> int:
    """Bytes that travelled."""
    data = codec.seal([message])
    [(kind, body)] = codec.unseal(data)
    assert type(codec.FROM_LEARNER.read(kind, body, FRAGMENTS)) is type(message)
    return len(data)


def main() -> None:
    for message in SAMPLES:
        times_s = []
        for _ in range(ROUNDS):
            start_s = time.perf_counter()
            for _ in range(MESSAGES):
                there_and_back(message)
            times_s.append(time.perf_counter() - start_s)
        rate = MESSAGES / min(times_s)
        print(f"{type(message).__name__:10} {there_and_back(message):5} bytes {rate:10,.0f} per second")


if __name__ == "__main__":
    main()
