"""HTTP and gRPC serve a replicated service's own methods, and those of Raft only if `expose` lists them."""

import httpx
import pytest

import rpcfw
from examples.ports import free_port
from rpcfw import raft
from rpcfw.generic import services_of
from rpcfw.grpc import Grpc
from rpcfw.http import Http


@raft.replicated
@rpcfw.service("tests.Counter")
class Counter:
    value: int = 0

    async def add(self) -> int:
        self.value += 1
        return self.value


def member(protocol, folder):
    return raft.serve(Counter, f"tcp://127.0.0.1:{free_port()}", data=folder, protocols=[protocol])


@pytest.mark.parametrize("listen", ["127.0.0.1:0", None])
@pytest.mark.parametrize(
    ("expose", "served"), [(None, []), (["*"], []), (["*", "raft.Admin/status"], ["/raft.Admin/status"])]
)
async def test_http_serves_raft_only_by_name(listen, expose, served, tmp_path):
    http = Http(listen, expose=expose)
    async with (
        member(http, tmp_path) as server,
        httpx.AsyncClient(base_url=http.endpoints[0], trust_env=False, verify=False) as web,
        rpcfw.connect(server.endpoint) as native,
    ):
        assert await native.stub(Counter).add() == 1
        assert (await web.post("/tests.Counter/add")).json() == 2
        documented = (await web.get("/openapi.json")).json()["paths"]
        assert [path for path in documented if path.startswith("/raft.")] == served
        for path in "/raft.Admin/backup", "/raft.Admin/status", "/raft.Peer/members":
            assert (await web.post(path)).status_code == (200 if path in served else 404)
        assert (await native.stub(raft.Admin).status()).role == "leader"


@pytest.mark.parametrize(
    ("options", "is_served"),
    [
        ({"listen": "127.0.0.1:0"}, False),
        ({"listen": "127.0.0.1:0", "expose": ["*", "raft.Admin"]}, True),
        ({}, True),  # the members can use this port to reach each other
    ],
)
async def test_a_grpc_port_of_its_own_serves_raft_only_by_name(options, is_served, tmp_path):
    grpc = Grpc(**options)
    async with member(grpc, tmp_path), rpcfw.connect(grpc.endpoints[0]) as client:
        assert await client.stub(Counter).add() == 1
        if is_served:
            assert (await client.stub(raft.Admin).status()).role == "leader"
        else:
            with pytest.raises(rpcfw.RpcError, match="UNIMPLEMENTED"):
                await anext(client.stub(raft.Admin).backup())
            assert "raft." not in str(await services_of(client))
