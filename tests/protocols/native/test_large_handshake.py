"""A server whose list of methods does not fit into one frame of its client."""

import pytest

import rpcfw


async def test_the_error_for_a_large_handshake_names_the_limit_to_increase():
    async def answer(self) -> int:
        return 1

    names = [f"method_{number}_{'x' * 100}" for number in range(200)]
    wide = rpcfw.service("tests.Wide")(type("Wide", (), dict.fromkeys(names, answer)))
    small = rpcfw.ConnectionOptions(settings=rpcfw.ConnectionLimits(max_frame_bytes=16_384))
    async with rpcfw.serve(wide(), listen="tcp://127.0.0.1:0") as server:
        async with rpcfw.connect(server.endpoint, options=small) as client:
            with pytest.raises(rpcfw.RpcError, match=r"settings=ConnectionLimits\(max_frame_bytes="):
                await getattr(client.stub(wide), names[0])()
        async with rpcfw.connect(server.endpoint) as client:
            assert await getattr(client.stub(wide), names[0])() == 1
