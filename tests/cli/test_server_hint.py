"""The command that `rpcfw run` prints works unchanged, except for placeholders for the user's files."""

from __future__ import annotations

from pathlib import Path

import pytest
import trustme

import rpcfw
from rpcfw._cli.hints import hint_of, tls_options
from rpcfw.auth import Authenticator, ClientCertificates, Login, Principal, StaticTokens
from rpcfw.middleware import IdempotencyCache, only_for
from tests.transport.issue import write_certificate


@rpcfw.service("shop.Users")
class Users:
    async def get(self) -> str:
        return ""


def test_a_printed_command_line_has_the_roots_that_the_server_needs(tmp_path: Path) -> None:
    shop = write_certificate(trustme.CA(), tmp_path, "127.0.0.1")
    own_root = tmp_path / "own root.pem"
    own_root.write_bytes(trustme.CA().cert_pem.bytes())
    at = "tls://127.0.0.1:7443?key=k.pem&cert="
    assert tls_options([f"{at}{shop.certificate}"]) == ""
    assert tls_options(["unix:///run/a.sock", f"{at}{own_root}"]) == f" --ca '{own_root}'"
    mutual = f"{at}{shop.certificate}&ca={shop.ca}&verify_client=1"
    assert tls_options([mutual]) == f" --ca {shop.ca} --cert CERTIFICATE"


def tokens() -> StaticTokens:
    return StaticTokens({"token": Principal("ada")})


def own(handler: rpcfw.Handler) -> rpcfw.Handler:
    return handler


@pytest.mark.parametrize(
    ("authenticators", "ending"),
    [
        ([tokens()], " --token-file FILE"),
        ([ClientCertificates()], ""),
        ([ClientCertificates(), tokens()], " --token-file FILE"),
    ],
    ids=["tokens", "certificates", "both"],
)
async def test_the_call_that_a_server_prints_has_a_token_where_callers_log_in_by_one(
    authenticators: list[Authenticator], ending: str
) -> None:
    async with rpcfw.serve(Users(), middleware=[Login(*authenticators)]) as server:
        assert hint_of(server) == f"rpcfw call shop.Users.get --endpoint {server.endpoint.address}{ending}"


async def test_a_server_with_custom_middleware_prints_an_authentication_hint() -> None:
    how = "\nif the middleware requires authentication, add --token-file FILE or -m KEY=VALUE"
    for middleware, note in (
        ([own], how),
        ([only_for(Users, own)], how),
        ([IdempotencyCache()], ""),
        ([own, Login(ClientCertificates())], ""),
        ([own, only_for(Users, Login(tokens()))], " --token-file FILE"),
    ):
        async with rpcfw.serve(Users(), middleware=middleware) as server:
            assert hint_of(server) == f"rpcfw call shop.Users.get --endpoint {server.endpoint.address}{note}"


async def test_the_hint_for_a_grpc_address_depends_on_reflection():
    async with rpcfw.serve(Users(), listen="grpc://127.0.0.1:0", protocols=[rpcfw.grpc.Grpc()]) as server:
        assert hint_of(server).splitlines()[0] == f"rpcfw describe {server.endpoint}"
    async with rpcfw.serve(
        Users(), protocols=[rpcfw.grpc.Grpc(reflection=False), rpcfw.http.Http()]
    ) as server:
        assert "rpcfw call" not in hint_of(server)
        assert "/docs" not in hint_of(server)
