"""The traceback for a wrong port is short enough to find its last line."""

import traceback

import pytest

import rpcfw
from examples.ports import free_port


@rpcfw.service
class Stock:
    async def count(self) -> int:
        return 3


async def test_a_refused_connection_omits_the_frames_of_the_transport():
    async with rpcfw.connect(f"tcp://127.0.0.1:{free_port()}") as client:
        with pytest.raises(rpcfw.RpcError, match="check that the server is running") as caught:
            await client.stub(Stock).count()
    assert isinstance(caught.value.__cause__, ConnectionRefusedError)
    assert "".join(traceback.format_exception(caught.value)).count('  File "') <= 4
