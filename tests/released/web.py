"""HTTP and gRPC exchanges as plain data, with a client and a server for them that do not use rpcfw.

`python -m tests.released.web FOLDER` records a release's `web/calls.py` with the imported rpcfw. An exchange consists
of headers and bodies or messages. HTTP/2 frames and chunk boundaries are not recorded.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import json
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import httpx
import ngh2

import rpcfw
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from tests.released.conversation import PATIENCE_S, import_file

Message = dict[str, Any]
"""A request or a response, in the form in which it is stored."""
_TRANSPORT_HEADERS = {
    *("connection", "content-length", "date", "server", "transfer-encoding", "user-agent"),
    *(":authority", "grpc-timeout"),
}


@functools.cache
def calls_of(release: Path) -> ModuleType:
    """Return the module with a release's calls."""
    catalog = import_file(f"catalog_of_{release.name}", release / "web" / "catalog.py")
    sys.modules["catalog"] = catalog
    try:
        return import_file(f"calls_of_{release.name}", release / "web" / "calls.py")
    finally:
        del sys.modules["catalog"]


def serve(release: Path) -> rpcfw.Server:
    """Create a server for a release's service, with HTTP and gRPC."""
    return rpcfw.serve(calls_of(release).Catalog(), protocols=[Http(), Grpc()])


def _relevant(headers: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Return the headers to record. The values of a repeated header are on separate lines."""
    kept: dict[str, str] = {}
    for name, value in headers:
        if name not in _TRANSPORT_HEADERS:
            kept[name] = f"{kept[name]}\n{value}" if name in kept else value
    return kept


# ------------------------------------------------------------------------------------------------ HTTP


def _stored_body(body: bytes) -> Message:
    try:
        return {"text": body.decode()}
    except UnicodeDecodeError:
        return {"hex": body.hex()}


def body_of(message: Message) -> bytes:
    """Return the body of an HTTP request or response."""
    return message["text"].encode() if "text" in message else bytes.fromhex(message["hex"])


async def send_http(port: int, request: Message) -> Message:
    """Send a request with only its own headers, and return the response. Its body is decompressed."""
    method, target = request["line"].split()
    url = f"http://127.0.0.1:{port}{target}"
    async with httpx.AsyncHTTPTransport(verify=False) as transport:  # loading certificates takes time
        response = await transport.handle_async_request(
            httpx.Request(method, url, headers=request["headers"], content=body_of(request))
        )
        body = await response.aread()
    return {
        "status": response.status_code,
        "headers": _relevant(response.headers.items()),
        **_stored_body(body),
    }


# ------------------------------------------------------------------------------------------------ gRPC


def split_messages(data: bytes) -> Iterator[bytes]:
    """Yield the gRPC messages in a body, each with its flags and length."""
    while data:
        end = 5 + int.from_bytes(data[1:5], "big")
        yield data[:end]
        data = data[end:]


def _encoded(headers: dict[str, str]) -> list[tuple[bytes, bytes]]:
    return [(name.encode(), line.encode()) for name, value in headers.items() for line in value.split("\n")]


def _decoded(headers: Iterable[tuple[bytes, bytes]]) -> dict[str, str]:
    return _relevant((name.decode(), value.decode()) for name, value in headers)


class _Http2:
    """One side of an HTTP/2 connection, which sends and receives whole streams."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, role: ngh2.Role) -> None:
        self._reader, self._writer = reader, writer
        self._connection = ngh2.Connection(role)
        self._connection.initiate_connection()
        self._flush()

    def send_request(self, request: Message, authority: str) -> None:
        stream = self._connection.send_request(_encoded({":authority": authority, **request["headers"]}))
        self._connection.send_data(stream, bytes.fromhex("".join(request["messages"])), end_stream=True)
        self._flush()

    def send_response(self, stream: int, response: Message) -> None:
        trailers = response.get("trailers")
        self._connection.send_response(stream, _encoded(response["headers"]), end_stream=not trailers)
        if trailers:
            self._connection.send_data(stream, bytes.fromhex("".join(response["messages"])))
            self._connection.send_trailers(stream, _encoded(trailers))
        self._flush()

    async def receive(self) -> AsyncIterator[tuple[int, Message]]:
        """Yield the ID and the contents of each stream when the peer ends it."""
        streams: dict[int, Message] = {}
        bodies: dict[int, bytes] = {}
        while data := await self._reader.read(65536):
            self._connection.receive_data(data)
            self._flush()
            for event in self._connection.events():
                match event:
                    case ngh2.RequestReceived() | ngh2.ResponseReceived():
                        streams[event.stream_id] = {"headers": _decoded(event.headers), "messages": []}
                        bodies[event.stream_id] = b""
                    case ngh2.DataReceived():
                        bodies[event.stream_id] += event.data
                    case ngh2.TrailersReceived():
                        streams[event.stream_id]["trailers"] = _decoded(event.headers)
                    case _:
                        continue
                if isinstance(event, ngh2.TrailersReceived) or event.end_stream:
                    messages = [one.hex() for one in split_messages(bodies[event.stream_id])]
                    yield event.stream_id, streams[event.stream_id] | {"messages": messages}

    def _flush(self) -> None:
        self._writer.write(self._connection.data_to_send())


async def send_grpc(port: int, request: Message) -> Message:
    """Send a gRPC request on a new connection, and return the response."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with contextlib.closing(writer):
        connection = _Http2(reader, writer, ngh2.Role.CLIENT)
        connection.send_request(request, f"127.0.0.1:{port}")
        async with asyncio.timeout(PATIENCE_S), contextlib.aclosing(connection.receive()) as responses:
            _, response = await anext(responses)
    return response


async def play_grpc(
    release: Path, scene: str, respond: Callable[[Message], Awaitable[Message]]
) -> list[Message]:
    """Run a scene with rpcfw's gRPC client against a server that calls `respond`, and return the exchanges."""
    calls, exchanges = calls_of(release), []

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            connection = _Http2(reader, writer, ngh2.Role.SERVER)
            async for stream, request in connection.receive():
                response = await respond(request)
                exchanges.append({"request": request, "response": response})
                connection.send_response(stream, response)

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        tasks.create_task(answer(reader, writer))

    async with asyncio.timeout(PATIENCE_S), asyncio.TaskGroup() as tasks:
        with contextlib.closing(await asyncio.start_server(accept, "127.0.0.1", 0)) as server:
            url = f"grpc://127.0.0.1:{server.sockets[0].getsockname()[1]}{calls.GRPC_QUERY.get(scene, '')}"
            async with rpcfw.connect(url, retry=None) as client:
                await calls.GRPC[scene](client.stub(calls.Catalog))
    return exchanges


# ------------------------------------------------------------------------------------------------ recording


async def record(release: Path) -> None:
    """Write `http.json`, `grpc.json` and `openapi.json` to a release's `web` folder."""
    calls, http, grpc = calls_of(release), {}, {}
    async with serve(release) as server:
        port = server.endpoint.port
        for name, (line, headers, body) in calls.HTTP.items():
            request = {"line": line, "headers": headers, **_stored_body(body)}
            http[name] = {"request": request, "response": await send_http(port, request)}
        for name in calls.GRPC:
            grpc[name] = await play_grpc(release, name, functools.partial(send_grpc, port))
        openapi = await fetch_openapi(port)
    for name, document in {"http": http, "grpc": grpc, "openapi": openapi}.items():
        text = json.dumps(document, indent=1, ensure_ascii=False) + "\n"
        (release / "web" / f"{name}.json").write_text(text, encoding="utf-8")


async def fetch_openapi(port: int) -> Any:
    """Return a server's OpenAPI document."""
    return json.loads(
        body_of(await send_http(port, {"line": "GET /openapi.json", "headers": {}, "text": ""}))
    )


if __name__ == "__main__":
    asyncio.run(record(Path(sys.argv[1])))
