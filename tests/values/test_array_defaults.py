"""A model may have a NumPy array as a default, although an array has no truth value."""

import httpx
import numpy as np
import pydantic
import pytest
from numpy.typing import NDArray

import rpcfw
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from rpcfw.mcp import Mcp, tool


@pytest.mark.parametrize("size", [0, 3])
@pytest.mark.parametrize(
    "declared", [NDArray[np.float64], NDArray[np.float64] | None], ids=["array", "optional"]
)
async def test_a_model_with_an_array_default_is_served(declared, size):
    class Pose(pydantic.BaseModel, arbitrary_types_allowed=True):
        origin: declared = np.ones(size)

    @rpcfw.service
    class Robot:
        @tool
        async def echo(self, pose: Pose) -> Pose:
            """Return the pose."""
            return pose

    async with rpcfw.serve(Robot(), protocols=[Http(), Grpc(), Mcp()]) as server:
        address = f"127.0.0.1:{server.endpoint.port}"
        async with httpx.AsyncClient(trust_env=False, verify=False) as web:
            assert (await web.get(f"http://{address}/openapi.json")).status_code == 200
        for scheme in ("tcp", "grpc"):
            async with rpcfw.connect(f"{scheme}://{address}") as client:
                assert (await client.stub(Robot).echo(Pose())).origin.tolist() == [1] * size
