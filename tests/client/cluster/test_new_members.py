"""A client follows a redirect to an unknown server only if the Raft members that it knows confirm that server."""

import asyncio

import pytest

import rpcfw
from rpcfw import Code, Redirect, RpcError
from rpcfw.middleware import Retry
from tests.client.cluster.fleet import Desk
from tests.client.cluster.test_redirects import Group, Ledger
from tests.support.harness import QUIET
from tests.support.one_tenant import one_tenant_cache
from tests.support.virtual_time import now, virtual_time

FAILS = "fails"
HANGS = "hangs"


@rpcfw.service("raft.Peer")
class Member:
    def __init__(self, group, name):
        self._group = group
        self._name = name

    async def members(self) -> list[str]:
        self._group.polls.append((self._name, dict(rpcfw.current_call().metadata)))
        view = self._group.views[self._name]
        if view == FAILS:
            raise RpcError(Code.UNAVAILABLE, "starting")
        if view == HANGS:
            await asyncio.Event().wait()
        return [name if "://" in name else f"mem://{name}" for name in view.split()]


class Members(Group):
    """Servers that each report their own view of the membership. The last one is the leader."""

    def __init__(self, **views):
        super().__init__(*views)
        self.views = views
        self.polls = []
        self.servers = {
            name: rpcfw.serve(
                Ledger(self, name),
                Member(self, name),
                Desk(name),
                listen=f"mem://{name}",
                transports=self.transports,
                limits=QUIET,
                middleware=[one_tenant_cache()],
            )
            for name in views
        }

    def elect(self, leader):
        self.leaders = dict.fromkeys(self.names, leader)


def hosts(client, service="tests.Ledger"):
    return sorted(node.endpoint.host for node in client.nodes if node.registration.service == service)


async def leader_or_none(client):
    try:
        return await client.stub(Ledger).add(1)
    except RpcError as error:
        if "is not one of this client's nodes" not in error.message:
            raise
        return None


@pytest.mark.parametrize(
    ("views", "learned"),
    [
        ({"a": "a b z", "b": "a b z"}, ["z"]),
        ({"a": "a b z", "b": "a b z", "c": "a b c"}, ["z"]),
        ({"a": "a b z", "b": "a b z", "c": FAILS}, ["z"]),
        ({"a": "a b z", "b": "a b z", "c": HANGS}, ["z"]),
        ({"a": "a b x y z", "b": "a b y z", "c": "a b"}, ["y", "z"]),
        ({"a": "a b z tcp://no:port tcp://127.0.0.1:1", "b": "a b z tcp://no:port tcp://127.0.0.1:1"}, ["z"]),
        ({"a": "a z"}, []),
        ({"a": "a b z z", "b": "a b"}, []),
        ({"a": "a b y z", "b": "a b y", "c": FAILS}, []),
        ({"a": "z", "b": "z", "c": "a b c d", "d": "a b c d"}, []),
    ],
)
@virtual_time
async def test_a_majority_of_the_known_members_and_at_least_two_must_confirm_a_new_one(views, learned):
    async with Members(**views, z="") as group, group.connect(*views, cluster={}, retry=Retry(1)) as client:
        assert await leader_or_none(client) == ("z" if learned else None)
        assert hosts(client) == [*views, *learned]
        assert ("z" in group.asked) == bool(learned)
        assert len(group.polls) == (len(views) if len(views) > 1 else 0)
        assert now() < 1.5


@virtual_time
async def test_every_service_uses_a_new_member_with_the_labels_of_the_given_servers():
    async with (
        Members(a="a b z", b="a b z", z="") as group,
        group.connect("a?zone=eu", "b?zone=us") as client,
    ):
        await client.stub(Desk).who()
        assert await client.stub(Ledger).add(1) == "z"
        await client.ready(Member)
        for service in "tests.Desk", "tests.Ledger", "raft.Peer":
            assert hosts(client, service) == ["a", "b", "z"]
        zones = {(node.endpoint.host, node.labels["zone"]) for node in client.nodes}
        assert zones == {("a", "eu"), ("b", "us"), ("z", "eu")}


@virtual_time
async def test_only_the_current_members_confirm_the_next_one():
    async with Members(a="b y", b="b y", y="", z="") as group, group.connect("a", "b") as client:
        group.elect("y")
        assert await leader_or_none(client) == "y"
        group.elect("z")
        group.views.update(a="b y z", b="b y z", y="b y")
        assert await leader_or_none(client) is None
        group.views.update(a="b y", y="b y z")
        assert await leader_or_none(client) == "z"


@virtual_time
async def test_concurrent_calls_ask_once_with_their_credentials_but_not_their_idempotency_key():
    async with Members(a="a b z", b="a b z", z="") as group, group.connect("a", "b") as client:
        stubs = [client.stub(Ledger).with_options(metadata={"user": "ada", ":key": key}) for key in "123"]
        assert await asyncio.gather(*(stub.add(1) for stub in stubs)) == ["z"] * 3
        assert sorted(group.polls) == [("a", {"user": "ada"}), ("b", {"user": "ada"})]


@virtual_time
async def test_a_confirmed_target_with_another_scheme_changes_no_nodes():
    target = "unix:///nonexistent/member"
    view = f"a b z {target}"

    class Elsewhere(Ledger):
        def check(self):
            raise Redirect(target)

    group = Members(a=view, b=view, z="")
    group.servers["a"] = rpcfw.serve(
        Elsewhere(group, "a"), Member(group, "a"), listen="mem://a", transports=group.transports, limits=QUIET
    )
    async with group, group.connect("a", "b", retry=Retry(1)) as client:
        assert await leader_or_none(client) is None
        assert len(group.polls) == 2
        assert hosts(client) == ["a", "b"]
