"""A connection whose calls the core runs is not idle."""

from __future__ import annotations

import rpcfw


@rpcfw.service
class Greeter:
    async def hello(self) -> str:
        return "hello"


async def test_each_call_updates_the_last_use_of_its_connection() -> None:
    async with rpcfw.serve(Greeter()) as server, rpcfw.connect(server.endpoint) as client:
        greeter = client.stub(Greeter)
        await greeter.hello()
        (connection,) = server._connections
        connection._rested_at = began = 0.0
        await greeter.hello()
        assert connection.idle_since > began
