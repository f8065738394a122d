"""A custom `ServerProtocol`."""

import asyncio
import json
from typing import Any

import rpcfw


class Answer(rpcfw.ServerContext):
    """One call."""

    writer: asyncio.StreamWriter

    async def reply(self, method: rpcfw.ServedMethod, result: Any) -> None:
        if method.spec.kind.streams_out:
            async for item in method.plain_items(result):
                self.write({"item": item})
                await self.writer.drain()
        else:
            self.write({"result": method.plain(result)})

    def fail(self, method: rpcfw.ServedMethod | None, error: Exception, *, refused: bool) -> None:
        self.write({"error": str(error)})

    def write(self, message: dict[str, Any]) -> None:
        self.writer.write(json.dumps(message).encode() + b"\n")


class JsonLines:
    """A server protocol: {"call": "Greeter/hello", "with": {"name": "Ada"}}, one call after the other."""

    def __init__(self) -> None:
        self.endpoints: list[str] = []
        self.clients: set[asyncio.StreamWriter] = set()

    async def start(self, dispatcher: rpcfw.Dispatcher) -> None:
        self.dispatcher = dispatcher
        self.server = await asyncio.start_server(self.serve, "127.0.0.1", 0)
        self.endpoints = [f"jsonl://127.0.0.1:{self.server.sockets[0].getsockname()[1]}"]

    async def drain(self) -> None:
        self.server.close()  # the server waits for the calls in progress

    async def close(self) -> None:
        for writer in self.clients:
            writer.close()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.clients.add(writer)
        while line := await reader.readline():
            request = json.loads(line)
            answer = Answer(writer)
            self.dispatcher.dispatch(
                answer, request["call"], lambda method: method.arguments(request["with"]), timeout_s=10
            )
        self.clients.discard(writer)
        writer.close()


@rpcfw.service
class Greeter:
    async def hello(self, name: str) -> str:
        return f"Hello, {name}!"


async def main() -> None:
    lines = JsonLines()
    async with rpcfw.serve(Greeter(), protocols=[lines]):
        reader, writer = await asyncio.open_connection("127.0.0.1", int(lines.endpoints[0].rpartition(":")[2]))
        replies = []
        for name in ("Ada", 7):
            writer.write(json.dumps({"call": "Greeter/hello", "with": {"name": name}}).encode() + b"\n")
            replies.append(json.loads(await reader.readline()))
        writer.close()
        await writer.wait_closed()
    assert replies[0] == {"result": "Hello, Ada!"}
    assert replies[1]["error"].startswith("INVALID_ARGUMENT")


if __name__ == "__main__":
    asyncio.run(main())
