"""A toy protocol over TCP, with one line of JSON for each request and each response."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Sequence
from typing import Any

import rpcfw


class Answer(rpcfw.ServerContext):
    """One call of a client."""

    writer: asyncio.StreamWriter
    number: int

    @property
    def peer(self) -> str:
        host, port = self.writer.get_extra_info("peername")
        return f"{host}:{port}"

    async def reply(self, method: rpcfw.ServedMethod, result: Any) -> None:
        """Send a result, or each item of a stream and then its end."""
        if not method.spec.kind.streams_out:
            self.write(result=method.plain(result))
            return
        async with contextlib.aclosing(method.plain_items(result)) as items:
            async for item in items:
                self.write(items=1, item=item)
                await self.writer.drain()
        self.write(end=True)

    def fail(self, method: rpcfw.ServedMethod | None, error: Exception, *, refused: bool) -> None:
        """Send an error."""
        told = str(error) if isinstance(error, rpcfw.RpcError) else f"{type(error).__name__}: {error}"
        self.write(error=told, refused=refused)

    def write(self, items: int = 0, **message: Any) -> None:
        """Send a line."""
        line = json.dumps({"id": self.number, **message}).encode() + b"\n"
        self.writer.write(line)
        self.sent(len(line), items)


class JsonLines:
    """Serves a server's methods to whoever writes lines of JSON at a port."""

    def __init__(self, host: str = "127.0.0.1", port: int = 0) -> None:
        self.endpoints: Sequence[str] = ()
        self._where = host, port
        self._server: asyncio.Server | None = None
        self._clients: dict[asyncio.StreamWriter, dict[int, Answer]] = {}

    async def start(self, dispatcher: rpcfw.Dispatcher) -> None:
        """Listen."""
        self._dispatcher = dispatcher
        self._server = await asyncio.start_server(self._serve, *self._where)
        host, port = self._server.sockets[0].getsockname()
        self.endpoints = (f"jsonl://{host}:{port}",)

    async def drain(self) -> None:
        """Stop listening."""
        assert self._server is not None
        self._server.close()

    async def close(self) -> None:
        """Close the connections."""
        if self._server is not None:
            self._server.close()
        for writer in list(self._clients):
            writer.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        calls = self._clients[writer] = {}
        try:
            while line := await reader.readline():
                self._dispatch(json.loads(line), len(line), writer)
        finally:
            del self._clients[writer]
            for answer in calls.values():
                self._dispatcher.cancel(answer)
            writer.close()

    def _dispatch(self, request: dict[str, Any], size: int, writer: asyncio.StreamWriter) -> None:
        calls = self._clients[writer]
        answer = Answer(writer, request["id"], request_bytes=size)
        task = self._dispatcher.dispatch(
            answer,
            request["call"],
            lambda method: method.arguments(request.get("with", {})),
            timeout_s=request.get("timeout_s"),
            metadata=request.get("metadata", {}),
        )
        if task is not None:
            calls[answer.number] = answer
            task.add_done_callback(lambda _: calls.pop(answer.number))
