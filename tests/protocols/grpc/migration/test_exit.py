"""A moved sync program can end, even if a stream holds one of its threads."""

import queue
import signal
import subprocess
import sys
from pathlib import Path

import grpc
import pytest

PROGRAM = """
import signal

import notes_pb2, notes_pb2_grpc, rpcfw

class Notes(notes_pb2_grpc.NotesServicer):
    def Edit(self, requests, context):
        yield from requests

notes = rpcfw.grpc.from_servicer(Notes(), notes_pb2)
server = rpcfw.blocking.serve(notes, listen="grpc://127.0.0.1:0", protocols=[rpcfw.grpc.Grpc()])
signal.signal(signal.SIGTERM, lambda *_: server.drain(0.1))
server.start()
print(server.endpoint.port, flush=True)
server.wait_closed()
"""
UNCLOSED_PROGRAM = """
import asyncio, itertools

import notes_pb2, notes_pb2_grpc, rpcfw

class Notes(notes_pb2_grpc.NotesServicer):
    def List(self, request, context):
        yield from itertools.repeat(request)

async def open_stream():
    server = await rpcfw.serve(rpcfw.grpc.from_servicer(Notes(), notes_pb2)).start()
    client = rpcfw.connect(server.endpoint)
    stream = client.stub(rpcfw.grpc.interface_of(notes_pb2)).List(notes_pb2.Note())
    await anext(stream)
    return server, client, stream

kept = asyncio.new_event_loop().run_until_complete(open_stream())
"""


@pytest.mark.slow
def test_the_program_ends_without_closing_its_server(notes):
    folder = Path(notes.pb2.__file__).parent
    assert subprocess.call([sys.executable, "-c", UNCLOSED_PROGRAM], cwd=folder, timeout=60) == 0


@pytest.mark.slow
@pytest.mark.posix("signals")
@pytest.mark.parametrize(("number", "status"), [(signal.SIGTERM, 0), (signal.SIGINT, -signal.SIGINT)])
def test_the_program_ends_while_a_stream_is_open(notes, number, status):
    requests = queue.Queue()
    requests.put(notes.Note())
    folder = Path(notes.pb2.__file__).parent
    with subprocess.Popen([sys.executable, "-c", PROGRAM], cwd=folder, stdout=subprocess.PIPE) as program:
        try:
            with grpc.insecure_channel(f"127.0.0.1:{int(program.stdout.readline())}") as channel:
                call = notes.stubs.NotesStub(channel).Edit(iter(requests.get, None))
                next(call)
                program.send_signal(number)
                assert program.wait(60) == status
                assert call.code() == grpc.StatusCode.UNAVAILABLE
        finally:
            requests.put(None)
            program.kill()
