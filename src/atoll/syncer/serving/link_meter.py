"""Lets `atoll doctor` measure its link: pieces of uploads are discarded, and pieces of downloads are zeros."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

import grpc

from atoll.protocol.bulk_messages import CONNECTIONS_MAX, REQUEST, Answer, Chunk
from atoll.protocol.codec import encode
from atoll.syncer.serving.access import reporting_faults

LIMIT_S = 60.0
STREAMS_MAX = 4 * CONNECTIONS_MAX


class LinkMeter:
    """Handles Measure, which has the messages of Transfer but needs no session."""

    def __init__(self) -> None:
        self._streams = 0

    async def measure(self, _: Any, context: Any) -> None:
        """Answer requests for at most LIMIT_S."""
        if self._streams >= STREAMS_MAX:
            await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "too many links are being measured; try later")
        self._streams += 1
        try:
            with contextlib.suppress(TimeoutError):
                async with reporting_faults(context), asyncio.timeout(LIMIT_S):
                    while (data := await context.read()) is not grpc.aio.EOF:
                        piece = REQUEST.read(data).download
                        zeros = memoryview(bytes(0 if piece is None else piece.size_bytes))
                        await context.write(encode(Answer(chunk=Chunk(zeros), connections_max=CONNECTIONS_MAX)))
        finally:
            self._streams -= 1
