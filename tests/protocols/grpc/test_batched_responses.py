"""Unary responses are collected until the next write. Events in between must not lose them."""

import rpcfw
from tests.protocols.grpc.raw import http2_frame
from tests.protocols.grpc.service import request, served
from tests.support.virtual_time import virtual_time

RST_STREAM = 3
CANCEL = (8).to_bytes(4)


@virtual_time
async def test_a_reset_call_does_not_affect_the_other_responses_of_its_burst():
    async with served() as setup:
        peer = await setup.peer()
        first, reset, last = [peer.start(*request("echo", b"a")) for _ in range(3)]
        peer.link.write(peer.engine.data_to_send() + http2_frame(RST_STREAM, 0, reset, CANCEL))
        assert (await peer.response(first)).code == "OK"
        assert (await peer.response(last)).code == "OK"
        assert not peer.streams[reset].headers


@virtual_time
async def test_a_collected_response_counts_as_unsent():
    async def count_unsent():
        connection = rpcfw.current_call().server_context.exchange._connection
        unsent.append(connection.unsent(first))
        return ""

    unsent = []
    async with served(count_unsent) as setup:
        peer = await setup.peer()
        first = peer.start(*request("echo", b"a"))
        await peer.ask(*request("act"))
        response = await peer.response(first)
        assert unsent == [len(response.body)]
