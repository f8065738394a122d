"""A grpcio servicer on an rpcfw server, called through the interface of its `_pb2` module."""

import asyncio
import pathlib
import sys

import grpc
from grpc_tools import protoc

import rpcfw
import rpcfw.grpc

PROTO = """syntax = "proto3";
package released;
message Note { string text = 1; }
service Notes { rpc Shout(Note) returns (Note); }
"""


async def main() -> None:
    pathlib.Path("released_notes.proto").write_text(PROTO)
    assert protoc.main(["protoc", "-I.", "--python_out=.", "--grpc_python_out=.", "released_notes.proto"]) == 0
    sys.path.insert(0, str(pathlib.Path.cwd()))
    import released_notes_pb2 as pb2
    import released_notes_pb2_grpc as pb2_grpc

    class Notes(pb2_grpc.NotesServicer):
        async def Shout(self, request, context):
            if not request.text:
                await context.abort(grpc.StatusCode.INVALID_ARGUMENT, "the note is empty")
            return pb2.Note(text=request.text.upper())

    async with rpcfw.serve(rpcfw.grpc.from_servicer(Notes(), pb2), protocols=[rpcfw.grpc.Grpc()]) as server:
        for scheme in ("grpc", "tcp"):
            async with rpcfw.connect(f"{scheme}://127.0.0.1:{server.endpoint.port}") as client:
                notes = client.stub(rpcfw.grpc.interface_of(pb2))
                assert await notes.Shout(pb2.Note(text="tea")) == pb2.Note(text="TEA")
                try:
                    await notes.Shout(pb2.Note())
                except rpcfw.RpcError as error:
                    assert (error.code, error.message) == (rpcfw.Code.INVALID_ARGUMENT, "the note is empty")
                else:
                    raise AssertionError("Shout did not raise")


if __name__ == "__main__":
    asyncio.run(main())
