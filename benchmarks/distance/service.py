"""The service of the benchmark, with servers and clients for rpcfw and grpcio. As a program, this is the server."""

import contextlib
import logging
from collections.abc import AsyncIterable, AsyncIterator

import grpc
import uvloop
from google.protobuf.wrappers_pb2 import BytesValue

import rpcfw
from benchmarks.distance.network import SERVER_ADDRESS
from rpcfw.grpc import Grpc

RPCFW_PORT, GRPCIO_PORT = 7000, 7010
# Without a pool of their own, channels to one address share a connection.
GRPCIO_OPTIONS = (("grpc.max_receive_message_length", 16 << 20), ("grpc.use_local_subchannel_pool", 1))


@rpcfw.service("wan.Link")
class Link:
    """Every message is one field of bytes, so that grpcio can use `BytesValue`. Numbers are sent as text."""

    def __init__(self) -> None:
        self.received = 0

    async def put(self, data: bytes) -> bytes:
        """Return the total size of the uploaded items so far."""
        return b"%d" % self.received

    async def get(self, size: bytes) -> bytes:
        return bytes(int(size))

    async def download(self, size: bytes) -> AsyncIterator[bytes]:
        item = bytes(int(size))
        while True:
            yield item

    async def upload(self, items: AsyncIterator[bytes]) -> bytes:
        async for item in items:
            self.received += len(item)
        return b""


async def wrapped(items: AsyncIterator[bytes]) -> AsyncIterator[BytesValue]:
    async for item in items:
        yield BytesValue(value=item)


async def unwrapped(items: AsyncIterable[BytesValue]) -> AsyncIterator[bytes]:
    async for item in items:
        yield item.value


def grpcio_handler(link: Link) -> grpc.GenericRpcHandler:
    async def put(request: BytesValue, _context: object) -> BytesValue:
        return BytesValue(value=await link.put(request.value))

    async def get(request: BytesValue, _context: object) -> BytesValue:
        return BytesValue(value=await link.get(request.value))

    async def download(request: BytesValue, _context: object) -> AsyncIterator[BytesValue]:
        async for item in wrapped(link.download(request.value)):
            yield item

    async def upload(requests: AsyncIterator[BytesValue], _context: object) -> BytesValue:
        return BytesValue(value=await link.upload(unwrapped(requests)))

    codec = BytesValue.FromString, BytesValue.SerializeToString
    methods = {
        "Put": grpc.unary_unary_rpc_method_handler(put, *codec),
        "Get": grpc.unary_unary_rpc_method_handler(get, *codec),
        "Download": grpc.unary_stream_rpc_method_handler(download, *codec),
        "Upload": grpc.stream_unary_rpc_method_handler(upload, *codec),
    }
    return grpc.method_handlers_generic_handler("wan.Link", methods)


class GrpcioStub:
    """The methods of `Link` on a grpcio channel."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        codec = BytesValue.SerializeToString, BytesValue.FromString
        self._put = channel.unary_unary("/wan.Link/Put", *codec)
        self._get = channel.unary_unary("/wan.Link/Get", *codec)
        self._download = channel.unary_stream("/wan.Link/Download", *codec)
        self._upload = channel.stream_unary("/wan.Link/Upload", *codec)

    async def put(self, data: bytes) -> bytes:
        reply: BytesValue = await self._put(BytesValue(value=data))
        return reply.value

    async def get(self, size: bytes) -> bytes:
        reply: BytesValue = await self._get(BytesValue(value=size))
        return reply.value

    def download(self, size: bytes) -> AsyncIterator[bytes]:
        return unwrapped(self._download(BytesValue(value=size)))

    async def upload(self, items: AsyncIterator[bytes]) -> bytes:
        reply: BytesValue = await self._upload(wrapped(items))
        return reply.value


Stub = Link | GrpcioStub


async def serve(host: str) -> None:
    """Run both servers, and print a line once they are listening."""
    logging.disable(logging.WARNING)  # about the missing protobuf lock file
    other = grpc.aio.server(handlers=[grpcio_handler(Link())], options=GRPCIO_OPTIONS)
    other.add_insecure_port(f"{host}:{GRPCIO_PORT}")
    await other.start()
    async with rpcfw.serve(Link(), listen=f"tcp://{host}:{RPCFW_PORT}", protocols=[Grpc()]) as server:
        print("ready", flush=True)
        await server.wait_closed()


@contextlib.asynccontextmanager
async def connected(host: str, subject: str) -> AsyncIterator[Stub]:
    """Yield a stub with a connection of its own, for one of `SUBJECTS`."""
    if subject == "grpcio":
        async with grpc.aio.insecure_channel(f"{host}:{GRPCIO_PORT}", GRPCIO_OPTIONS) as channel:
            yield GrpcioStub(channel)
    else:
        scheme = "tcp" if subject == "native" else "grpc"
        async with rpcfw.connect(f"{scheme}://{host}:{RPCFW_PORT}", timeout_s=120) as client:
            yield client.stub(Link)


if __name__ == "__main__":
    uvloop.run(serve(SERVER_ADDRESS))
