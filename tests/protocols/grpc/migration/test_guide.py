"""The same grpcio tests pass before and after the change that the migration guide shows."""

import re
import runpy
import subprocess
import sys
from pathlib import Path

import grpc
import pytest
from google.rpc.error_details_pb2 import ResourceInfo
from grpc_status import rpc_status

from examples.ports import free_port

HERE = Path(__file__).parent
TOKEN = [("authorization", "Bearer secret")]
SYNC_PROGRAM = """
import sys
from concurrent import futures

import grpc
import notes_pb2, notes_pb2_grpc

class Notes(notes_pb2_grpc.NotesServicer):
    def Get(self, request, context):
        return notes_pb2.Note(text=request.name)

def serve(address):
    server = grpc.server(futures.ThreadPoolExecutor(max_workers=10))
    notes_pb2_grpc.add_NotesServicer_to_server(Notes(), server)
    server.add_insecure_port(address)
    server.start()
    server.wait_for_termination()

serve(sys.argv[1])
"""


def migrated(source, diff=1):
    guide = (HERE.parents[3] / "docs/recipes/migrating-from-grpcio.md").read_text("utf-8")
    for hunk in re.findall(r"```diff\n(.*?)```", guide, re.DOTALL)[diff].split("...\n"):
        old, new = ("".join(line[1:] for line in hunk.splitlines(True) if line[0] != sign) for sign in "+-")
        assert source.count(old) == 1
        source = source.replace(old, new)
    return source


@pytest.fixture(params=[str, migrated], ids=["grpcio", "rpcfw"])
async def stub(request, notes, tmp_path):
    (path := tmp_path / "server.py").write_text(request.param((HERE / "notes_server.py").read_text()))
    address = f"127.0.0.1:{free_port()}"
    async with runpy.run_path(path)["running"](address), grpc.aio.insecure_channel(address) as channel:
        yield notes.stubs.NotesStub(channel)


@pytest.mark.slow
def test_a_sync_program_serves_after_the_change(notes):
    address = f"127.0.0.1:{free_port()}"
    command = [sys.executable, "-c", migrated(SYNC_PROGRAM, diff=0), address]
    with (
        subprocess.Popen(command, cwd=Path(notes.pb2.__file__).parent) as program,
        grpc.insecure_channel(address) as channel,
    ):
        try:
            assert (
                notes.stubs.NotesStub(channel).Get(notes.Note(name="a"), wait_for_ready=True, timeout=60).text
                == "a"
            )
        finally:
            program.kill()


async def test_all_four_call_kinds(stub, notes):
    newer = notes.Note.FromString(notes.Note(name="b").SerializeToString() + b"\x78\x01")
    sent = [notes.Note(name="a", text="1"), newer]
    assert (await stub.Import(iter(sent), metadata=TOKEN)).text == "2 notes"
    call = stub.Get(newer, metadata=TOKEN)
    assert (await call).SerializeToString() == newer.SerializeToString()
    assert (await call.initial_metadata())["user"] == "editor"
    call = stub.List(newer, metadata=TOKEN)
    assert [each async for each in call] == sent
    assert (await call.trailing_metadata())["count"] == "2"
    call = stub.Edit(metadata=TOKEN)
    for expected in ("11", "111"):
        await call.write(sent[0])
        assert (await call.read()).text == expected
    await call.done_writing()
    assert await call.code() == grpc.StatusCode.OK


async def test_every_call_kind_requires_the_token(stub, notes):
    note = notes.Note(name="a")
    for call in (stub.Get(note), stub.List(note)):
        assert (await call.code(), await call.details()) == (grpc.StatusCode.UNAUTHENTICATED, "invalid token")
    for call in (stub.Import(), stub.Edit()):
        await call.write(note)
        assert await call.code() == grpc.StatusCode.UNAUTHENTICATED
    assert [each async for each in stub.List(note, metadata=TOKEN)] == []


async def test_error_details(stub, notes):
    status = await rpc_status.aio.from_call(stub.Get(notes.Note(name="x"), metadata=TOKEN))
    assert (status.code, status.message, len(status.details)) == (5, "no such note", 1)
    assert status.details[0].Unpack(info := ResourceInfo())
    assert info.resource_name == "x"
