"""Generated and generic stubs, and `rpcfw call`, retry the commands of a replicated service exactly once."""

import asyncio
from typing import Protocol

import pytest
from typer.testing import CliRunner

import rpcfw
import rpcfw.blocking
from examples.ports import free_url
from rpcfw import raft
from rpcfw._cli.main import app
from rpcfw.generic import generic_stub
from rpcfw_codegen import generate


@raft.replicated(shared_keys=True)
@rpcfw.service
class Tally:
    count: int

    async def add(self) -> int:
        self.count += 1
        return self.count


@rpcfw.service
class Score(Protocol):
    async def add(self) -> int: ...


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


async def generated(stubs, name, address, metadata):
    async with rpcfw.connect(address) as client:
        return await stubs[f"{name}Stub"](client).with_options(timeout_s=30, metadata=metadata).add()


async def blocking(stubs, name, address, metadata):
    def call():
        with rpcfw.blocking.connect(address) as client:
            return stubs[f"{name}BlockingStub"](client).with_options(metadata=metadata).add()

    return await asyncio.to_thread(call)


async def generic(stubs, name, address, metadata):
    async with rpcfw.connect(address) as client:
        return await (await generic_stub(client, name, metadata=metadata)).call("add")


async def command_line(stubs, name, address, metadata):
    options = [f"--metadata={key}={value}" for key, value in metadata.items()]
    arguments = ["call", f"{name}.add", "-e", address, *options]
    result = await asyncio.to_thread(CliRunner().invoke, app, arguments)
    assert result.exit_code == 0, result.output
    return int(result.stdout)


@pytest.mark.slow_cases
@pytest.mark.parametrize("name", ["Tally", "Score"])
@pytest.mark.parametrize("add", [generated, blocking, generic, command_line])
async def test_a_command_whose_reply_is_lost_is_retried_and_applied_once(tmp_path, add, name):
    stubs, address = {}, free_url()
    exec(generate("tests.raft.test_replicated_stubs", tmp_path / "stubs")[-1].text, stubs)

    @raft.replicated(shared_keys=True)
    class FromSkeleton(stubs["ScoreSkeleton"]):
        count: int

        async def add(self) -> int:
            self.count += 1
            return self.count

    service = Tally if name == "Tally" else FromSkeleton
    async with raft.serve(service, address, data=tmp_path / "log", middleware=[losing_every_other_reply]):
        keys = {}, {":key": "mine"}, {}, {":key": "mine"}
        assert [await add(stubs, name, address, key) for key in keys] == [1, 2, 3, 2]
