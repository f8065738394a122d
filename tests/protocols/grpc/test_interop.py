"""The 14 cases of gRPC's interop suite that need no cloud credentials, in both directions.

`make servers` installs gRPC's test.proto, client and service. rpcfw's side is generated from that test.proto. The cases
for rpcfw's client follow doc/interop-test-descriptions.md in the gRPC repository.
"""

import asyncio
import contextlib
import importlib
import json
import os
import subprocess
import sys
import types
from pathlib import Path

import pytest

import rpcfw
from rpcfw import Code, RpcError
from rpcfw.grpc import Grpc, add_trailers, send_headers
from rpcfw_codegen import generate_from_proto, write
from tests.tools import GRPC_SOURCE

pytestmark = pytest.mark.integration

TIMEOUT_S = 60.0
REQUEST_SIZES = [27182, 8, 1828, 45904]
RESPONSE_SIZES = [31415, 9, 2653, 58979]
INITIAL, TRAILING = "x-grpc-test-echo-initial", "x-grpc-test-echo-trailing-bin"
PROTOS = [f"src/proto/grpc/testing/{name}.proto" for name in ("empty", "messages", "test")]


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    """The classes that `rpcfw gen --from-proto` generates from test.proto."""
    assert GRPC_SOURCE.exists(), "gRPC's interop tests are not installed; run `make servers`"
    folder = tmp_path_factory.mktemp("generated")
    write(generate_from_proto([GRPC_SOURCE / PROTOS[-1]], folder / "interop_api", [GRPC_SOURCE])[0])
    names = {}
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        for proto in PROTOS:
            names |= vars(importlib.import_module(f"interop_api.{proto[:-6].replace('/', '.')}"))
    return types.SimpleNamespace(**names)


@pytest.fixture(scope="module")
def start_peer(tmp_path_factory):
    """A function that starts gRPC's client or server. The processes run until the last test has finished."""
    stubs = tmp_path_factory.mktemp("stubs")
    protoc = [sys.executable, "-m", "grpc_tools.protoc", f"-I{GRPC_SOURCE}"]
    subprocess.run([*protoc, "--python_out=.", "--grpc_python_out=.", *PROTOS], cwd=stubs, check=True)
    path = os.pathsep.join(map(str, [stubs, GRPC_SOURCE / "src/python/grpcio_tests"]))
    environment = {**os.environ, "PYTHONPATH": path, "no_grpc_proxy": "127.0.0.1"}
    with contextlib.ExitStack() as stack:

        def start(role):
            command = [sys.executable, Path(__file__).parent / "peers/interop.py", role]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
            process = stack.enter_context(subprocess.Popen(command, env=environment, **pipes))
            stack.callback(process.kill)
            return process

        yield start


@pytest.fixture(scope="module")
def grpc_client(start_peer):
    return start_peer("client")


@pytest.fixture(scope="module")
def grpc_server(start_peer):
    return f"grpc://127.0.0.1:{int(start_peer('server').stdout.readline())}"


def service_of(api):
    """Return an implementation of the server features that the 14 cases require."""

    def echo_metadata():
        metadata = rpcfw.current_call().metadata
        if INITIAL in metadata:
            send_headers({INITIAL: metadata[INITIAL]})
        if TRAILING in metadata:
            add_trailers({TRAILING: metadata[TRAILING]})

    def echo_status(request):
        if request.response_status is not None:
            raise RpcError(Code(request.response_status.code), request.response_status.message)

    def responses_to(request):
        echo_status(request)
        for parameters in request.response_parameters:
            yield api.StreamingOutputCallResponse(payload=api.Payload(body=bytes(parameters.size)))

    class Service(api.TestService):
        async def empty_call(self, request):
            return api.Empty()

        async def unary_call(self, request):
            echo_metadata()
            echo_status(request)
            return api.SimpleResponse(payload=api.Payload(body=bytes(request.response_size)))

        async def streaming_input_call(self, requests):
            size = sum([len(request.payload.body) async for request in requests])
            return api.StreamingInputCallResponse(aggregated_payload_size=size)

        async def streaming_output_call(self, request):
            for response in responses_to(request):
                yield response

        async def full_duplex_call(self, requests):
            echo_metadata()
            async for request in requests:
                for response in responses_to(request):
                    yield response

        async def unimplemented_call(self, request):
            raise RpcError(Code.UNIMPLEMENTED, "not implemented")

        cacheable_unary_call, half_duplex_call = unary_call, full_duplex_call

    return Service()


async def stream_of(*items, stays_open=False):
    for item in items:
        yield item
    if stays_open:
        await asyncio.Event().wait()


def raises_code(code, message=None):
    return pytest.raises(
        RpcError, check=lambda error: error.code is code and message in (None, error.message)
    )


class ClientCases:
    """The interop cases for rpcfw's client. Each public method is one case."""

    def __init__(self, api, client):
        self._api, self._client = api, client
        self._stub = rpcfw.with_options(client.stub(api.TestService), timeout_s=TIMEOUT_S)

    def _payload(self, size):
        return self._api.Payload(body=bytes(size))

    def _large_request(self):
        return self._api.SimpleRequest(response_size=314159, payload=self._payload(271828))

    def _stream_request(self, size, *response_sizes):
        parameters = [self._api.ResponseParameters(size=each) for each in response_sizes]
        return self._api.StreamingOutputCallRequest(
            payload=self._payload(size), response_parameters=parameters
        )

    async def empty_unary(self):
        assert await self._stub.empty_call(self._api.Empty()) == self._api.Empty()

    async def large_unary(self):
        assert (await self._stub.unary_call(self._large_request())).payload == self._payload(314159)

    async def client_streaming(self):
        requests = [
            self._api.StreamingInputCallRequest(payload=self._payload(size)) for size in REQUEST_SIZES
        ]
        assert (await self._stub.streaming_input_call(stream_of(*requests))).aggregated_payload_size == 74922

    async def server_streaming(self):
        responses = self._stub.streaming_output_call(self._stream_request(0, *RESPONSE_SIZES))
        assert [response.payload async for response in responses] == [*map(self._payload, RESPONSE_SIZES)]

    async def ping_pong(self):
        answered, payloads = asyncio.Queue(), []

        async def requests():
            for sizes in zip(REQUEST_SIZES, RESPONSE_SIZES, strict=True):
                yield self._stream_request(*sizes)
                await answered.get()

        async for response in self._stub.full_duplex_call(requests()):
            payloads.append(response.payload)
            answered.put_nowait(None)
        assert payloads == [*map(self._payload, RESPONSE_SIZES)]

    async def empty_stream(self):
        assert [response async for response in self._stub.full_duplex_call(stream_of())] == []

    async def custom_metadata(self):
        sent = {INITIAL: "test_initial_metadata_value", TRAILING: b"\xab\xab\xab"}
        unary, duplex = {}, {}
        await rpcfw.with_options(self._stub, metadata=sent, reply_metadata=unary).unary_call(
            self._large_request()
        )
        stub = rpcfw.with_options(self._stub, metadata=sent, reply_metadata=duplex)
        responses = stub.full_duplex_call(stream_of(self._stream_request(271828, 314159)))
        assert [response.payload async for response in responses] == [self._payload(314159)]
        assert unary == duplex == sent

    async def status_code_and_message(self):
        status = self._api.EchoStatus(code=2, message="test status message")
        with raises_code(Code.UNKNOWN, status.message):
            await self._stub.unary_call(self._api.SimpleRequest(response_status=status))
        request = self._api.StreamingOutputCallRequest(response_status=status)
        with raises_code(Code.UNKNOWN, status.message):
            await anext(self._stub.full_duplex_call(stream_of(request)))

    async def special_status_message(self):
        message = "\t\ntest with whitespace\r\nand Unicode BMP \u263a and non-BMP \U0001f608\t\n"
        status = self._api.EchoStatus(code=2, message=message)
        with raises_code(Code.UNKNOWN, message):
            await self._stub.unary_call(self._api.SimpleRequest(response_status=status))

    async def unimplemented_method(self):
        with raises_code(Code.UNIMPLEMENTED):
            await self._stub.unimplemented_call(self._api.Empty())

    async def unimplemented_service(self):
        with raises_code(Code.UNIMPLEMENTED):
            await self._client.stub(self._api.UnimplementedService).unimplemented_call(self._api.Empty())

    async def cancel_after_begin(self):
        began, closed = asyncio.Event(), asyncio.Event()

        async def requests():
            began.set()
            try:
                yield await asyncio.Future()
            finally:
                closed.set()

        call = asyncio.ensure_future(self._stub.streaming_input_call(requests()))
        await began.wait()
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
        assert closed.is_set()

    async def cancel_after_first_response(self):
        responses = self._stub.full_duplex_call(
            stream_of(self._stream_request(27182, 31415), stays_open=True)
        )
        assert (await anext(responses)).payload == self._payload(31415)
        waiting = asyncio.ensure_future(anext(responses))
        await asyncio.sleep(0)
        await responses.aclose()
        with raises_code(Code.CANCELLED):
            await waiting

    async def timeout_on_sleeping_server(self):
        await self.empty_unary()  # connect first, so that the request can reach the server in time
        stub = rpcfw.with_options(self._stub, timeout_s=0.001)
        with raises_code(Code.DEADLINE_EXCEEDED):
            await anext(stub.full_duplex_call(stream_of(self._stream_request(27182), stays_open=True)))


CASES = [name for name in vars(ClientCases) if not name.startswith("_")]


@pytest.mark.parametrize("case", CASES)
async def test_the_interop_client_passes_against_rpcfw(api, grpc_client, case):
    async with rpcfw.serve(service_of(api), protocols=[Grpc()]) as server:
        options = f"--server_host=127.0.0.1 --server_port={server.endpoint.port}"
        print(options, f"--test_case={case}", file=grpc_client.stdin, flush=True)
        assert json.loads(await asyncio.to_thread(grpc_client.stdout.readline)) == "passed"


@pytest.mark.parametrize("case", CASES)
async def test_rpcfw_passes_against_the_interop_server(api, grpc_server, case):
    async with rpcfw.connect(grpc_server) as client:
        cases = ClientCases(api, client)
        await getattr(cases, case)()
        await cases.empty_unary()  # the client is still usable
