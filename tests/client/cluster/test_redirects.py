"""A server that does not take a call names the one that does, and it goes there: not anywhere, nor for ever."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

import rpcfw
from rpcfw import CallRoute, Client, Code, Redirect, RpcError
from rpcfw._client.cluster.options import ClusterOptions
from rpcfw.middleware import IdempotencyKeys, Retry
from rpcfw.router import ToLeader
from rpcfw.transport import MemoryTransport
from tests.support.harness import QUIET
from tests.support.one_tenant import one_tenant_cache
from tests.support.virtual_time import now, virtual_time


@rpcfw.service("tests.Ledger")
class Ledger:
    """One of a group of which the leader takes all calls."""

    def __init__(self, group: Group, name: str) -> None:
        self.group = group
        self.name = name

    def check(self) -> None:
        self.group.asked.append(self.name)
        leader = self.group.leaders.get(self.name)
        if leader != self.name:
            raise Redirect(
                f"mem://{leader}" if leader else None, retry_after_s=self.group.hint_s if leader else 0.1
            )

    async def add(self, amount: int) -> str:
        self.check()
        return self.name

    async def add_all(self, amounts: AsyncIterator[int]) -> int:
        self.check()
        return sum([amount async for amount in amounts])

    async def entries(self) -> AsyncIterator[str]:
        self.check()
        yield self.name
        yield "end"

    async def relay(self) -> str:
        """Asks another service, and does not see to what that says."""
        return await self.group.client.stub(Ledger).add(1)


class Group:
    """Servers in memory that know their leader by name, each for itself."""

    def __init__(self, *names: str, remembers: bool = False) -> None:
        self.names = names
        self.leaders: dict[str, str] = dict.fromkeys(names, names[-1])
        self.asked: list[str] = []
        self.hint_s: float | None = None
        self.transports = {"mem": MemoryTransport()}
        self.client: Any = None
        self.servers = {
            name: rpcfw.serve(
                Ledger(self, name),
                listen=f"mem://{name}",
                transports=self.transports,
                limits=QUIET,
                middleware=[one_tenant_cache()] if remembers else (),
            )
            for name in names
        }

    async def __aenter__(self) -> Group:
        for server in self.servers.values():
            await server.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        for server in self.servers.values():
            await server.close()

    def connect(self, *names: str, cluster: dict[str, Any] | None = None, **options: Any) -> Client:
        return rpcfw.connect(
            *(f"mem://{name}" for name in names or self.names),
            transports=self.transports,
            balancer=First(),
            cluster=ClusterOptions(**cluster) if cluster is not None else None,
            **options,
        )


class First:
    """A balancer that takes the first node there is."""

    def pick(self, nodes: Any, call: rpcfw.Call) -> Any:
        return min(nodes, key=lambda node: node.endpoint.address)


@virtual_time
async def test_calls_of_all_kinds_go_to_the_node_that_a_server_names() -> None:
    async with Group("a", "b", "c") as group, group.connect() as client:
        ledger = client.stub(Ledger)
        assert await ledger.add(1) == "c"  # although it is not idempotent: nothing has run
        assert [item async for item in ledger.entries()] == ["c", "end"]
        route = CallRoute()
        assert await rpcfw.with_options(ledger, route=route).add(1) == "c"
        assert group.asked == ["a", "c"] * 3
        assert "redirected to mem://c by mem://a" in str(route)


def test_a_redirect_may_name_an_endpoint() -> None:
    assert rpcfw.Redirect(rpcfw.Endpoint.parse("tcp://10.0.0.2:7000?zone=a")).to == "tcp://10.0.0.2:7000"


@virtual_time
async def test_redirects_use_no_retry_budget_and_are_not_node_failures() -> None:
    async with Group("a", "b") as group, group.connect() as client:
        for _ in range(200):
            assert await client.stub(Ledger).add(1) == "b"
        assert group.asked == ["a", "b"] * 200


@virtual_time
async def test_a_router_caches_the_leader_until_it_changes() -> None:
    async with Group("a", "b", "c") as group, group.connect(cluster={"routers": [ToLeader()]}) as client:
        ledger = client.stub(Ledger)
        assert [await ledger.add(1) for _ in range(3)] == ["c"] * 3
        assert group.asked == ["a", "c", "c", "c"]
        group.leaders = dict.fromkeys(group.names, "b")
        assert [await ledger.add(1) for _ in range(2)] == ["b"] * 2
        assert group.asked[4:] == ["c", "b", "b"]
        await group.servers["b"].close()
        group.leaders = dict.fromkeys(group.names, "a")
        assert await ledger.add(1) == "a"


@virtual_time
async def test_attempts_wait_while_there_is_no_leader() -> None:
    async with Group("a", "b") as group, group.connect(retry=Retry(10)) as client:
        group.leaders = {}
        asyncio.get_running_loop().call_later(0.35, lambda: group.leaders.update(a="b", b="b"))
        began = now()
        assert await client.stub(Ledger).add(1) == "b"
        assert 0.35 < now() - began < 1.0


@virtual_time
async def test_an_unavailable_redirect_target_is_skipped() -> None:
    async with Group("a", "b", "c") as group, group.connect() as client:
        await client.stub(Ledger).add(1)
        await group.servers["c"].close()
        group.leaders["b"] = "b"  # only b knows of the election
        group.asked.clear()
        began = now()
        assert await client.stub(Ledger).add(1) == "b"
        assert group.asked == ["a", "b"]
        assert now() - began < 0.1


@virtual_time
async def test_a_redirects_retry_delay_applies_if_its_target_is_unreachable() -> None:
    async with Group("a", "b", "c") as group, group.connect(retry=Retry(2)) as client:
        await client.stub(Ledger).add(1)
        await group.servers["c"].close()
        group.hint_s = 0.2
        asyncio.get_running_loop().call_later(0.15, lambda: group.leaders.update(a="b", b="b"))
        assert await client.stub(Ledger).add(1) == "b"


@virtual_time
async def test_a_redirect_loop_is_bounded() -> None:
    async with Group("a", "b") as group, group.connect(retry=Retry(1)) as client:
        group.leaders = {"a": "b", "b": "a"}
        with pytest.raises(
            Redirect, match=r"try mem://a \(not followed: the call was already redirected 5 times\)"
        ) as caught:
            await client.stub(Ledger).add(1)
        assert group.asked == ["a", "b"] * 3
        assert (caught.value.to, caught.value.executed, caught.value.code) == (
            "mem://a",
            False,
            Code.UNAVAILABLE,
        )


@virtual_time
async def test_redirects_to_unknown_nodes_must_be_enabled() -> None:
    async with Group("a", "b", "evil") as group:
        async with group.connect("a", "b") as client:
            with pytest.raises(Redirect, match=r"mem://evil is not one of this client's nodes: mem://a"):
                await client.stub(Ledger).add(1)
        assert "evil" not in group.asked
        async with group.connect("a") as client:
            with pytest.raises(
                Redirect, match="this client has one endpoint; connect to all nodes or use a registry"
            ):
                await client.stub(Ledger).add(1)
        assert "evil" not in group.asked
        async with group.connect("a", cluster={"redirect_to": lambda at: at.host == "b"}) as client:
            with pytest.raises(Redirect, match="redirect_to option does not allow it"):
                await client.stub(Ledger).add(1)
            assert "evil" not in group.asked
            group.leaders = dict.fromkeys(group.names, "b")
            assert await client.stub(Ledger).add(1) == "b"
            assert [item async for item in client.stub(Ledger).entries()] == ["b", "end"]


@virtual_time
async def test_a_redirect_from_a_downstream_service_is_not_followed() -> None:
    async with (
        Group("a", "b") as inner,
        Group("a", "b") as outer,
        outer.connect() as client,
        inner.connect(retry=None) as outer.client,
    ):
        with pytest.raises(RpcError, match="try mem://b") as caught:
            await client.stub(Ledger).relay()
        assert not isinstance(caught.value, Redirect)
        assert caught.value.executed is True


@virtual_time
async def test_calls_with_an_idempotency_key_follow_redirects() -> None:
    async with (
        Group("a", "b", remembers=True) as group,
        group.connect(middleware=[IdempotencyKeys()]) as client,
    ):
        assert await client.stub(Ledger).add(1) == "b"
        keyed = rpcfw.with_options(client.stub(Ledger), metadata={":key": "order 7"})
        assert await keyed.add(1) == "b"
        group.leaders = dict.fromkeys(group.names, "a")
        assert await keyed.add(1) == "a"  # "a" only redirected the earlier call


@virtual_time
async def test_a_partly_consumed_stream_is_not_redirected() -> None:
    async def amounts() -> AsyncIterator[int]:
        yield 1

    async with Group("a", "b") as group, group.connect() as client:
        with pytest.raises(Redirect, match=r"not followed: the request stream has already been read"):
            await client.stub(Ledger).add_all(amounts())


@virtual_time
async def test_a_pinned_call_is_not_redirected() -> None:
    async with Group("a", "b") as group, group.connect(retry=Retry(1)) as client:
        pinned = rpcfw.with_options(client.stub(Ledger), route=CallRoute(pinned="mem://a"))
        with pytest.raises(Redirect):
            await pinned.add(1)
        assert group.asked == ["a"]


@virtual_time
async def test_a_redirect_target_has_one_connection_which_closes_with_the_client() -> None:
    async with Group("a", "b") as group:
        async with group.connect("a", cluster={"redirect_to": lambda at: True}) as client:
            assert [await client.stub(Ledger).add(1) for _ in range(3)] == ["b"] * 3
            assert group.servers["b"].connections == 1
        await asyncio.sleep(0.1)
        assert group.servers["b"].connections == 0


@virtual_time
async def test_a_redirect_target_can_redirect_again_and_its_errors_name_it() -> None:
    async with (
        Group("a", "b", "c") as group,
        group.connect("a", cluster={"redirect_to": lambda at: True}, retry=Retry(1)) as client,
    ):
        group.leaders["a"] = "b"
        assert await client.stub(Ledger).add(1) == "c"
        del group.leaders["c"]
        with pytest.raises(RpcError, match="try another node") as caught:
            await client.stub(Ledger).add(1)
        assert caught.value.endpoint == "mem://c"


@virtual_time
async def test_a_client_connects_to_at_most_100_redirect_targets() -> None:
    async with (
        Group("a", "b") as group,
        group.connect("a", cluster={"redirect_to": lambda at: True}, retry=Retry(1)) as client,
    ):
        ledger = client.stub(Ledger)
        assert await ledger.add(1) == "b"
        for number in range(2, 102):
            group.leaders["a"] = f"absent{number}"
            with pytest.raises(RpcError) as caught:
                await ledger.add(1)
            assert ("too many redirect targets" in str(caught.value)) == (number > 100)
        group.leaders["a"] = "b"
        assert await ledger.add(1) == "b"
