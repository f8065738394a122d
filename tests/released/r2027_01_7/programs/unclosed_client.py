"""A client that is never closed disconnects when `asyncio.run` ends, and reconnects on the next event loop."""

import asyncio

import rpcfw
import rpcfw.blocking


@rpcfw.service
class Greeter:
    async def hello(self, name: str) -> str:
        return f"Hello, {name}!"


def main() -> None:
    with rpcfw.blocking.serve(Greeter()) as server:
        greeter = rpcfw.connect(server.endpoint).stub(Greeter)

        async def greet(name: str) -> str:
            return await greeter.hello(name)

        assert [asyncio.run(greet(name)) for name in ("Ada", "Bob")] == ["Hello, Ada!", "Hello, Bob!"]


if __name__ == "__main__":
    main()
