"""Empty messages of another type and long status details reach the caller, as they do from grpcio."""

import grpc
import pytest
from google.protobuf.empty_pb2 import Empty
from google.rpc.status_pb2 import Status
from grpc_status import rpc_status

from tests.protocols.grpc.migration.serving import serving


async def test_an_empty_message_stands_for_the_default_reply(notes):
    class Notes(notes.stubs.NotesServicer):
        def Get(self, request, context):
            return Empty()

        async def List(self, request, context):
            yield Empty()

    async with serving(notes, Notes()) as channel:
        stub = notes.stubs.NotesStub(channel)
        assert await stub.Get(notes.Note()) == notes.Note()
        assert [each async for each in stub.List(notes.Note())] == [notes.Note()]


async def details_after(notes, abort):
    class Notes(notes.stubs.NotesServicer):
        async def Get(self, request, context):
            await abort(context)

    async with serving(notes, Notes()) as channel:
        with pytest.raises(grpc.RpcError) as caught:
            await notes.stubs.NotesStub(channel).Get(notes.Note())
    assert caught.value.code() is grpc.StatusCode.ABORTED
    return caught.value.details()


@pytest.mark.parametrize("text", ["a" * 7800, "茶" * 800, " a " * 2500], ids=["ascii", "escaped", "spaces"])
async def test_details_that_fit_arrive_whole(notes, text):
    assert await details_after(notes, lambda context: context.abort(grpc.StatusCode.ABORTED, text)) == text


async def test_longer_details_leave_room_for_the_other_trailers(notes):
    trailers = [("x-note", "b" * 3000)]
    cut = await details_after(
        notes, lambda context: context.abort(grpc.StatusCode.ABORTED, "a" * 20_000, trailers)
    )
    assert 4500 < len(cut) < 5000
    status = rpc_status.to_status(Status(code=10, message="a" * 20_000))
    assert 3000 < len(await details_after(notes, lambda context: context.abort_with_status(status))) < 3500
