"""The same grpcio tests pass before and after the change that the migration guide shows."""

import re
import runpy
from pathlib import Path

import grpc
import pytest
from google.rpc.error_details_pb2 import ResourceInfo
from grpc_status import rpc_status

from examples.ports import free_port

HERE = Path(__file__).parent
TOKEN = [("authorization", "Bearer secret")]


def migrated(source):
    guide = (HERE.parents[3] / "docs/recipes/migrating-from-grpcio.md").read_text("utf-8")
    for hunk in re.search(r"```diff\n(.*?)```", guide, re.DOTALL)[1].split("...\n"):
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
