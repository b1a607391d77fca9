"""Ports of gRPC servers."""

from __future__ import annotations

import asyncio
from typing import Any

import grpc

from atoll.network.endpoint import close_port, open_port
from atoll.protocol.tls import Tls


def test_close_port__waits_until_a_cancelled_call_has_cleaned_up() -> None:
    async def close_during_a_call() -> bool:
        entered = asyncio.Event()
        cleaned = asyncio.Event()

        async def handler(request: bytes, context: Any) -> None:
            entered.set()
            try:
                await asyncio.Future()
            finally:
                await asyncio.sleep(0.01)
                cleaned.set()

        server = grpc.aio.server()
        methods = {"Call": grpc.unary_unary_rpc_method_handler(handler)}
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("Service", methods),))
        port = open_port(server, "127.0.0.1", 0, Tls())
        await server.start()
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            call = channel.unary_unary("/Service/Call")(b"")
            await entered.wait()
            await close_port(server, 0)
            call.cancel()
            return cleaned.is_set()

    assert asyncio.run(close_during_a_call())
