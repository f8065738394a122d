"""Generated and generic stubs, and `rpcfw call`, retry the commands of a replicated service exactly once."""

import asyncio

import pytest
from typer.testing import CliRunner

import rpcfw
import rpcfw.blocking
from examples.ports import free_url
from rpcfw import raft
from rpcfw._cli.main import app
from rpcfw.generic import generic_stub
from rpcfw_codegen import generate


@raft.replicated
@rpcfw.service
class Tally:
    count: int

    async def add(self) -> int:
        self.count += 1
        return self.count


def losing_every_other_reply(handler):
    replies = []

    async def handle(call):
        result = await handler(call)
        if call.method.name == "add":
            replies.append(result)
            if len(replies) % 2:
                raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "the reply was lost")
        return result

    return handle


async def generated(stubs, address, metadata):
    async with rpcfw.connect(address) as client:
        return await stubs["TallyStub"](client).with_options(timeout_s=30, metadata=metadata).add()


async def blocking(stubs, address, metadata):
    def call():
        with rpcfw.blocking.connect(address) as client:
            return stubs["TallyBlockingStub"](client).with_options(metadata=metadata).add()

    return await asyncio.to_thread(call)


async def generic(stubs, address, metadata):
    async with rpcfw.connect(address) as client:
        return await (await generic_stub(client, "Tally", metadata=metadata)).call("add")


async def command_line(stubs, address, metadata):
    options = [f"--metadata={name}={value}" for name, value in metadata.items()]
    result = await asyncio.to_thread(CliRunner().invoke, app, ["call", "Tally.add", "-e", address, *options])
    assert result.exit_code == 0, result.output
    return int(result.stdout)


@pytest.mark.slow_cases
@pytest.mark.parametrize("add", [generated, blocking, generic, command_line])
async def test_a_command_whose_reply_is_lost_is_retried_and_applied_once(tmp_path, add):
    stubs, address = {}, free_url()
    exec(generate("tests.raft.test_replicated_stubs", tmp_path / "stubs")[-1].text, stubs)
    async with raft.serve(Tally, address, data=tmp_path / "log", middleware=[losing_every_other_reply]):
        keys = {}, {":key": "mine"}, {}, {":key": "mine"}
        assert [await add(stubs, address, key) for key in keys] == [1, 2, 3, 2]
