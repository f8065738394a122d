"""A call that sets a parameter which its server lacks goes to another node, or fails without running."""

from __future__ import annotations

import asyncio
import collections
import dataclasses
import uuid
from collections.abc import AsyncIterator, Sequence
from typing import Protocol

import numpy as np
import pydantic
import pytest

import rpcfw
import rpcfw.blocking
from rpcfw import CallRoute, ClusterOptions, Code, RpcError
from rpcfw._core.interface.versions.outline import is_default
from rpcfw._protocols.native.server.requests import ServerRequests
from rpcfw.auth import public
from rpcfw.breaker import ConsecutiveFailures
from rpcfw.generic import GenericStub, service_from_schema
from rpcfw.grpc import Grpc
from tests.support.harness import until
from tests.support.versions import EVERY_WAY, NATIVE, connected, login, refused

LACKS = "has no parameter 'dry_run'.*upgrade the server first"


class OldOrder(pydantic.BaseModel):
    sku: str


class Order(OldOrder):
    id: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4)
    gift_note: str = ""


@rpcfw.service("tests.Accounts")
class Old:
    def __init__(self):
        self.ran = []

    async def delete(self, name: str) -> str:
        self.ran.append(name)
        return "old"

    async def ship(self, order: OldOrder) -> str:
        return "old"

    async def purge(self) -> AsyncIterator[str]:
        self.ran.append("purge")
        yield "old"

    @rpcfw.method(oneway=True)
    async def forget(self, name: str) -> None:
        self.ran.append(name)

    async def load(self, names: AsyncIterator[str]) -> str:
        self.ran += [name async for name in names]
        return "old"


@rpcfw.service("tests.Accounts")
class New:
    def __init__(self):
        self.ran = []

    async def delete(self, name: str, dry_run: bool = False) -> str:
        return "new"

    async def ship(self, order: Order, dry_run: bool = False, tags: Sequence[str] = ()) -> str:
        return "new"

    async def purge(self, dry_run: bool = False) -> AsyncIterator[str]:
        yield "new"

    @rpcfw.method(oneway=True)
    async def forget(self, name: str, dry_run: bool = False) -> None:
        self.ran.append(name)

    async def load(self, names: AsyncIterator[str], dry_run: bool = False) -> str:
        return f"new {[name async for name in names]}"


async def names():
    yield "ada"


async def listed(items):
    return [item async for item in items]


@EVERY_WAY
async def test_only_the_calls_that_set_the_parameter_fail(way):
    old = Old()
    async with connected(way, old) as client:
        stub = client.stub(New)
        for _ in range(2):  # before and after the client knows the server
            with refused(LACKS):
                await stub.delete("ada", dry_run=True)
            with refused(LACKS):
                await listed(stub.purge(dry_run=True))
            assert await stub.delete("bob") == await stub.delete("bob", dry_run=False) == "old"
    assert old.ran == ["bob"] * 4


@EVERY_WAY
async def test_a_removed_parameter_is_not_ignored_even_if_it_was_required(way):
    @rpcfw.service("tests.Accounts")
    class Required(Protocol):
        async def delete(self, name: str, dry_run: bool) -> str: ...

    async with connected(way, Old()) as client:
        with refused(LACKS):
            await client.stub(Required).delete("ada", False)


@EVERY_WAY
async def test_forwarded_defaults_and_new_fields_reach_an_old_server(way):
    async with connected(way, Old()) as client:
        for _ in range(2):
            assert await client.stub(New).ship(Order(sku="tea", gift_note="hi"), False, []) == "old"


@EVERY_WAY
async def test_an_old_client_calls_a_new_server(way):
    async with connected(way, New()) as client:
        assert await client.stub(Old).delete("ada") == "new"


@pytest.mark.parametrize("way", NATIVE)
async def test_one_way_calls_and_client_streams_fail_before_they_are_sent(way):
    old = Old()
    async with connected(way, old) as client:
        stub = client.stub(New)
        with refused(LACKS):
            await stub.forget("ada", dry_run=True)
        with refused(LACKS):
            await stub.load(names(), dry_run=True)
        await stub.forget("bob")
        await until(lambda: old.ran)
    assert old.ran == ["bob"]


async def test_a_one_way_grpc_call_is_logged_as_lost_and_later_ones_fail(caplog):
    old = Old()
    async with connected("grpc", old) as client:
        stub = client.stub(New)
        await stub.forget("ada", dry_run=True)
        await until(lambda: "tests.Accounts/forget" in caplog.text)
        assert "sets a parameter that this server lacks" in caplog.text
        await stub.delete("bob")  # the rejection has arrived before this reply
        with refused(LACKS):
            await stub.forget("ada", dry_run=True)
    assert old.ran == ["bob"]


@EVERY_WAY
@pytest.mark.parametrize("pool_size", [1, 2])
async def test_a_cluster_uses_the_new_node_only_for_calls_that_need_it(way, pool_size):
    old = Old()
    pool = rpcfw.ConnectionOptions(pool_size=pool_size)
    strict = ClusterOptions(breaker=lambda: ConsecutiveFailures(1), is_failure=lambda error: True)
    async with connected(way, old, Old(), New(), cluster=strict, retry=None, options=pool) as client:
        stub = client.stub(New)
        assert set(await asyncio.gather(*(stub.delete("ada", True) for _ in range(6)))) == {"new"}
        assert {await stub.delete("ada", True) for _ in range(6)} == {"new"}
        assert [await listed(stub.purge(True)) for _ in range(3)] == [["new"]] * 3
        assert not old.ran
        assert collections.Counter([await stub.delete("bob") for _ in range(12)]) == {"old": 8, "new": 4}


async def test_a_native_cluster_moves_one_way_calls_and_client_streams():
    old, new = Old(), New()
    async with connected("native", old, new) as client:
        stub = client.stub(New)
        for _ in range(4):
            assert await stub.load(names(), dry_run=True) == "new ['ada']"
        for _ in range(4):
            await stub.forget("ada", dry_run=True)
        await until(lambda: len(new.ran) == 4)
    assert not old.ran


@EVERY_WAY
async def test_a_cluster_fails_the_call_if_no_permitted_node_has_the_parameter(way):
    async with connected(way, Old(), Old()) as client:
        with refused(LACKS):
            await client.stub(New).delete("ada", dry_run=True)
    async with connected(way, Old(), New()) as client:
        old = next(node for node in client.nodes)
        with refused(LACKS):
            await rpcfw.with_options(client.stub(New), route=CallRoute(pinned=old.address)).delete(
                "ada", True
            )


async def test_a_generic_stub_is_checked():
    async with connected("native", Old()) as client:
        stub = GenericStub(client, service_from_schema(rpcfw.spec_of(New).schema))
        assert await stub.call("delete", name="ada") == "old"
        with refused(LACKS):
            await stub.call("delete", name="ada", dry_run=True)


async def test_the_blocking_client_is_checked():
    def call(endpoint):
        with rpcfw.blocking.connect(endpoint) as client:
            assert client.stub(New).delete("bob") == "old"
            with refused(LACKS):
                client.stub(New).delete("ada", dry_run=True)

    async with rpcfw.serve(Old()) as server:
        await asyncio.to_thread(call, server.endpoint)


@rpcfw.service("tests.Bank")
class OldBank:
    async def accounts(self) -> rpcfw.Ref[Old]:
        return Old()


@rpcfw.service("tests.Bank")
class NewBank(Protocol):
    async def accounts(self) -> rpcfw.Ref[New]: ...


@pytest.mark.parametrize("has_login", [False, True])
async def test_a_call_on_a_reference_is_checked(has_login):
    async with (
        rpcfw.serve(OldBank(), middleware=[login(OldBank, Old)] * has_login) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        accounts = await client.stub(NewBank).accounts()
        with refused(LACKS):
            await accounts.delete("ada", dry_run=True)
        assert await accounts.delete("bob") == "old"


@pytest.mark.parametrize("scheme", ["tcp", "grpc"])
async def test_only_a_caller_who_may_call_the_method_learns_of_its_parameters(scheme):
    async with (
        rpcfw.serve(Old(), middleware=[login()], protocols=[Grpc()]) as server,
        rpcfw.connect(f"{scheme}://127.0.0.1:{server.endpoint.port}") as client,
    ):
        stub = client.stub(New)
        with pytest.raises(RpcError) as caught:
            await stub.delete("ada", dry_run=True)
        assert caught.value.code is Code.UNAUTHENTICATED
        # The rejection must not leave the next caller unchecked.
        with refused(LACKS):
            await rpcfw.with_options(stub, metadata={"authorization": "Bearer token"}).delete("ada", True)


async def test_an_anonymous_caller_of_a_public_method_is_checked():
    @rpcfw.service("tests.Accounts")
    class Signup:
        @public
        async def delete(self, name: str) -> str:
            return "old"

    async with (
        rpcfw.serve(Signup(), middleware=[login()]) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        with refused(LACKS):
            await client.stub(New).delete("ada", dry_run=True)


async def test_a_server_without_outlines_is_asked_once_and_called_anyway(monkeypatch):
    asked = []
    monkeypatch.setattr(ServerRequests, "_send_outline", lambda *_: asked.append(True))
    async with connected("anonymous", Old()) as client:
        assert [await client.stub(New).delete("bob") for _ in range(3)] == ["old"] * 3
    assert len(asked) == 1


async def test_a_built_in_service_can_gain_a_parameter_that_old_servers_ignore():
    @rpcfw.service("rpcfw.Health")
    class Health(Protocol):
        async def check(self, service: str = "", deep: bool = False) -> rpcfw.health.Status: ...

    async with connected("native", Old()) as client:
        assert await client.stub(Health).check(deep=True) is rpcfw.health.Status.SERVING


def test_a_value_that_cannot_be_compared_is_not_the_default():
    @dataclasses.dataclass
    class Weights:
        values: object

    assert not is_default(np.zeros(2), None)
    assert not is_default([np.zeros(2)], (0,))
    assert not is_default(Weights(np.zeros(2)), Weights(0))


async def test_a_rejected_caller_does_not_end_the_check_on_a_server_without_reflection():
    async with (
        rpcfw.serve(Old(), middleware=[login()], protocols=[Grpc(reflection=False)]) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        stub = client.stub(New)
        with pytest.raises(RpcError, match="UNAUTHENTICATED"):
            await stub.delete("ada")
        with refused(LACKS):
            await rpcfw.with_options(stub, metadata={"authorization": "Bearer token"}).delete("ada", True)
