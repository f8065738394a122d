"""The options of `rpcfw run` for public servers, and the example commands that it prints for them."""

import pytest

from rpcfw import serve, service
from rpcfw._cli.output import CommandError
from rpcfw._cli.serve.protocols import add_protocols
from rpcfw.grpc import Grpc
from rpcfw.http import get


@service("shop.Orders")
class Orders:
    async def internal(self) -> None: ...

    async def place(self, sku: str) -> None: ...

    @get("/orders")
    async def recent(self, limit: int = 10) -> None: ...


@pytest.fixture
def server_for(rpcfw, monkeypatch):
    chosen = []
    monkeypatch.setattr("rpcfw._cli.serve.run.run", chosen.append)

    def create(flags, **options):
        assert rpcfw("run", "app.py", *flags.split()).code == 0
        server = serve(Orders(), **options)
        add_protocols(server, chosen[0], "app.py")
        return server

    return create


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--expose shop.Orders", "--expose requires --http, --grpc or --mcp"),
        ("--grpc --rest-only", "--rest-only requires --http$"),
        ("--http --expose shop.Typo", "shop.Typo"),
        ("--http --trusted-proxy nginx", "--trusted-proxy: .*nginx"),
        ("--cors-origin * --cors-credentials", "--cors-credentials: "),
    ],
)
def test_options_that_cannot_take_effect_are_rejected(server_for, flags, message):
    with pytest.raises((CommandError, ValueError), match=message):
        server_for(flags)


def test_expose_does_not_leave_the_applications_own_protocol_open(server_for):
    with pytest.raises(CommandError, match="already configures"):
        server_for("--http --expose shop.Orders.place", protocols=[Grpc()])


def test_a_browser_option_does_not_serve_what_the_applications_own_protocol_hides(server_for):
    with pytest.raises(CommandError, match="already configures gRPC"):
        server_for(
            "--cors-origin https://shop.example",
            protocols=[Grpc("127.0.0.1:0", expose=["shop.Orders/place"])],
        )


def test_a_raft_member_advertises_without_a_registry(rpcfw, monkeypatch):
    monkeypatch.setattr("rpcfw._cli.serve.run.run", (chosen := []).append)
    assert rpcfw("run", "app.py", "--data", "data", "--advertise", "localhost:7001").code == 0
    assert chosen[0].advertise == ["tcp://localhost:7001"]
