"""A stored address identifies its member, even if it has a URL option that a new address cannot have."""

import contextlib

import pytest

import rpcfw
from examples.ports import free_url
from rpcfw import raft
from rpcfw.raft.services.state_machine import ServiceMachine
from rpcfw.storage import FileStorage
from tests.raft.test_raft_command import output
from tests.raft.test_replicated import Seats

OPTIONS = ["ca=ca.pem", "timeout_s=5"]


@pytest.mark.parametrize("option", OPTIONS)
async def test_a_cluster_runs_at_its_stored_addresses(option, tmp_path, caplog):
    urls = [free_url(), free_url()]
    peers = [f"{url}?{option}" for url in urls]
    async with contextlib.AsyncExitStack() as stack:
        for number, address in enumerate(peers):
            async with FileStorage(tmp_path / str(number)) as storage:
                await raft.restore(storage, ServiceMachine(Seats).save(), peers)
            server = raft.serve(Seats, address, data=tmp_path / str(number), peers=peers)
            await stack.enter_async_context(server)
        for count, url in enumerate(urls, 1):
            async with rpcfw.connect(url) as client:
                assert await client.stub(Seats).add() == count
            await output("raft", "backup", tmp_path / "backup", "-e", url)
    assert f"the stored address {peers[0]} has an option without effect" in caplog.text


@pytest.mark.parametrize("option", OPTIONS)
async def test_a_new_address_cannot_have_an_option_without_effect(option, tmp_path):
    url = free_url()
    for peers in ([f"{url}?{option}"], [url, f"{free_url()}?{option}"]):
        with pytest.raises(ValueError, match="remove the option"):
            await raft.serve(Seats, peers[0], data=tmp_path, peers=peers).start()
    async with raft.serve(Seats, url, data=tmp_path), rpcfw.connect(url) as client:
        await client.stub(Seats).add()
    with pytest.raises(ValueError, match="remove the option"):
        await raft.serve(Seats, f"{url}?{option}", data=tmp_path).start()
    async with raft.serve(Seats, url, data=tmp_path, join=True), rpcfw.connect(url) as client:
        assert await client.stub(Seats).add() == 2
        with pytest.raises(rpcfw.RpcError, match=r"INVALID_ARGUMENT.*remove the option"):
            await client.stub(raft.Admin).add(f"{free_url()}?{option}")
