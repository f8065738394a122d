"""With `cancel_on_disconnect=False`, a request finishes after its client has disconnected."""

import asyncio

import rpcfw
from rpcfw.http import Http


@rpcfw.service
class Orders:
    def __init__(self) -> None:
        self.started = asyncio.Event()
        self.resumed = asyncio.Event()
        self.finished = asyncio.Event()

    @rpcfw.http.post("/orders")
    async def place(self) -> None:
        self.started.set()
        await self.resumed.wait()
        self.finished.set()

    async def resume(self) -> None:
        self.resumed.set()


async def main() -> None:
    orders = Orders()
    async with asyncio.timeout(60), rpcfw.serve(orders, protocols=[Http(cancel_on_disconnect=False)]) as server:
        _, writer = await asyncio.open_connection("127.0.0.1", server.endpoint.port)
        writer.write(b"POST /orders HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 0\r\n\r\n")
        await orders.started.wait()
        writer.close()
        await writer.wait_closed()
        async with rpcfw.connect(server.endpoint) as client:  # the server sees the disconnect during this handshake
            await client.stub(Orders).resume()
        await orders.finished.wait()


if __name__ == "__main__":
    asyncio.run(main())
