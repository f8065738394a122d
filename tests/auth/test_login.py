"""Authentication and access rules for every call kind, and the errors for rejected calls."""

import asyncio
import json
import logging
from pathlib import Path
from typing import Any

import pytest
import trustme

import rpcfw
from rpcfw._core.reflection import Reflection
from rpcfw.auth import (
    BearerToken,
    ClientCertificates,
    Login,
    OnBehalf,
    StaticTokens,
    on_behalf_of,
    public,
    refused,
    requires,
)
from rpcfw.health import Health
from rpcfw.middleware import Propagate, only_for
from tests.auth.shop import ADA, BOB, Orders, served, static_login


async def lines(count: int) -> Any:
    for number in range(count):
        yield str(number)


async def outcome(call: Any) -> Any:
    try:
        return await call
    except rpcfw.RpcError as error:
        return error.code.name, error.executed


REFUSED = ("UNAUTHENTICATED", False)


async def test_a_method_without_a_rule_requires_authentication_and_a_public_one_does_not():
    async with served(static_login()) as stranger, served(static_login(), BOB) as bob:
        assert await outcome(stranger.get()) == REFUSED
        assert await stranger.opening_hours() == ""
        assert (await bob.get(), await bob.opening_hours()) == ("bob", "bob")


async def test_a_missing_role_is_reported_to_an_authenticated_caller():
    async with served(static_login(), ADA) as ada, served(static_login(), BOB) as bob:
        assert await ada.refund() == "ada"
        with pytest.raises(
            rpcfw.RpcError, match="requires the role 'admin' or 'support', which 'bob' does not"
        ) as caught:
            await bob.refund()
    assert (caught.value.code, caught.value.executed) == (rpcfw.Code.PERMISSION_DENIED, False)


async def test_streams_and_one_way_calls_are_checked_before_their_handler_runs():
    shop = Orders()
    async with served(static_login(), shop=shop) as stranger:
        with pytest.raises(rpcfw.RpcError) as caught:
            [name async for name in stranger.watch(2)]
        assert (caught.value.code, caught.value.executed) == (rpcfw.Code.UNAUTHENTICATED, False)
        assert await outcome(stranger.upload(lines(3))) == REFUSED
        await stranger.note("by a stranger")
        assert await outcome(stranger.get()) == REFUSED
        assert shop.ran == []
    async with served(static_login(), BOB, shop) as bob:
        assert [name async for name in bob.watch(2)] == ["bob", "bob"]
        assert await bob.upload(lines(3)) == 3
        await bob.note("by bob")
        assert await bob.get() == "bob"
        assert shop.ran == ["watch", "upload", "by bob", "get"]


async def test_built_in_services_require_authentication_unless_made_public():
    async with (
        rpcfw.serve(Orders(), middleware=[static_login(rules={Health: public})]) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        assert await client.stub(Health).check() == "SERVING"
        assert await outcome(client.stub(Reflection).list()) == REFUSED


async def test_a_rejection_reveals_neither_the_token_nor_the_service_name(caplog: pytest.LogCaptureFixture):
    caplog.set_level(logging.DEBUG)
    async with served(static_login(), "token-of-nobody-1") as stranger:
        with pytest.raises(rpcfw.RpcError) as caught:
            await stranger.get()
    told = str(caught.value) + caplog.text
    assert "invalid credentials" in told
    assert "token-of-nobody" not in told
    assert "Orders" not in str(caught.value)


async def test_a_call_that_is_logged_does_not_show_its_token():
    call = rpcfw.Call(rpcfw.spec_of(Orders).methods["get"], ("tea",))
    told = repr(call.with_metadata({"authorization": f"Bearer {ADA}"}))
    assert (ADA in told, "('tea',)" in told, "shop.Orders" in told) == (False, True, True)


async def test_a_datagram_is_checked_like_any_other_call():
    shop, heard = Orders(), asyncio.Event()

    def tell(handler: rpcfw.Handler) -> rpcfw.Handler:
        async def told(call: rpcfw.Call) -> Any:
            try:
                return await handler(call)
            finally:
                heard.set()

        return told

    async with (
        rpcfw.serve(shop, listen="udp://127.0.0.1:0", middleware=[static_login(), tell]) as server,
        rpcfw.connect(server.endpoint) as stranger,
        rpcfw.connect(server.endpoint, middleware=[BearerToken(BOB)]) as bob,
    ):
        await stranger.stub(Orders).note("by a stranger")
        await bob.stub(Orders).note("by bob")
        await heard.wait()
    assert shop.ran == ["by bob"]


async def test_wrong_credentials_are_rejected_even_beside_right_ones():
    def everybody(call: rpcfw.Call) -> rpcfw.Principal:
        return rpcfw.Principal("anybody")

    async def strict(call: rpcfw.Call) -> None:
        raise refused("the session is over")

    async with served(Login(strict, everybody)) as stub:
        with pytest.raises(rpcfw.RpcError, match="the session is over"):
            await stub.get()
        assert await stub.opening_hours() == ""


def test_a_server_whose_methods_have_rules_does_not_start_without_a_login():
    with pytest.raises(
        rpcfw.InterfaceError,
        match=r"shop.Orders/refund has the marker @requires\('admin', 'support'\).*=\[rpcfw.auth.Login",
    ):
        rpcfw.serve(Orders())


async def test_a_login_scoped_to_some_methods_does_not_cover_the_others():
    for methods in (["refund", "opening_hours"], []):
        rpcfw.serve(Orders(), middleware=[only_for(Orders, static_login(), methods=methods)])
    with pytest.raises(rpcfw.InterfaceError, match=r"shop.Orders/opening_hours has the marker"):
        rpcfw.serve(Orders(), middleware=[only_for(Orders, static_login(), methods=["refund"])])


@pytest.mark.parametrize("owner", ["deployer", {"name": "deployer", "roles": []}])
def test_tokens_without_a_principal_are_rejected_where_they_are_given(owner: Any):
    with pytest.raises(
        TypeError, match=f"each value in tokens must be a Principal, got {type(owner).__name__}"
    ) as caught:
        StaticTokens({ADA: owner})
    assert ADA not in str(caught.value)


def test_a_login_without_authenticators_is_rejected():
    with pytest.raises(TypeError, match=r"Login\(\) requires at least one authenticator"):
        Login()


@rpcfw.service("shop.Stock")
class Store:
    async def who(self) -> list[str]:
        principal = rpcfw.current_call().principal
        return [principal.name, *sorted(principal.roles), principal.actor.name if principal.actor else ""]


@rpcfw.service("shop.Front")
class Front:
    def __init__(self, store: Any) -> None:
        self.store = store

    async def who(self) -> list[str]:
        found: list[str] = await self.store.who()
        return found


SERVICES = StaticTokens(
    {"front-secret": rpcfw.Principal("front", {"gateway"}), "other-secret": rpcfw.Principal("other")}
)


async def asked_by_ada(delegates: str | None, own_token: str) -> Any:
    """Call the front service as ada and return the identity that the store sees."""
    async with (
        rpcfw.serve(Store(), middleware=[Login(SERVICES, delegates=delegates)]) as inner,
        rpcfw.connect(inner.endpoint, middleware=[OnBehalf(), BearerToken(own_token)]) as to_inner,
        rpcfw.serve(Front(to_inner.stub(Store)), middleware=[static_login()]) as outer,
        rpcfw.connect(outer.endpoint, middleware=[BearerToken(ADA)]) as ada,
    ):
        return await outcome(ada.stub(Front).who())


async def test_a_service_calls_another_on_behalf_of_its_user_where_it_is_trusted():
    assert await asked_by_ada("gateway", "front-secret") == ["ada", "admin", "front"]
    assert await asked_by_ada("gateway", "other-secret") == ("PERMISSION_DENIED", True)
    assert await asked_by_ada(None, "front-secret") == ("PERMISSION_DENIED", True)


async def test_a_web_application_can_call_on_behalf_of_a_user():
    ada = rpcfw.Principal("ada", {"admin"})
    login = Login(SERVICES, delegates="gateway")
    async with (
        rpcfw.serve(Store(), middleware=[login]) as server,
        rpcfw.connect(server.endpoint, middleware=[BearerToken("front-secret")]) as website,
    ):
        store = rpcfw.with_options(website.stub(Store), metadata=on_behalf_of(ada))
        assert await store.who() == ["ada", "admin", "front"]


@pytest.mark.parametrize(
    "stated",
    ["null", '{"name": "x"}', '{"name": "x", "roles": "admin"}', '{"name": 7, "roles": []}', "[" * 9000],
)
async def test_an_invalid_forwarded_user_is_rejected_even_from_a_trusted_service(stated: str):
    async with served(Login(SERVICES, delegates="gateway"), "front-secret") as front:
        assert await outcome(rpcfw.with_options(front, metadata={"on-behalf-of": stated}).get()) == REFUSED


async def test_a_users_token_can_be_forwarded_while_other_calls_use_the_services_token():
    passing = [Propagate("authorization"), BearerToken(BOB)]
    async with (
        rpcfw.serve(Store(), middleware=[static_login()]) as inner,
        rpcfw.connect(inner.endpoint, middleware=passing) as to_inner,
        rpcfw.serve(Front(to_inner.stub(Store)), middleware=[static_login()]) as outer,
        rpcfw.connect(outer.endpoint, middleware=[BearerToken(ADA)]) as ada,
    ):
        assert (await ada.stub(Front).who())[0] == "ada"
        assert (await to_inner.stub(Store).who())[0] == "bob"


async def test_changes_to_a_token_file_take_effect(tmp_path: Path):
    path = tmp_path / "tokens.json"
    path.write_text(json.dumps({ADA: {"name": "ada"}}))
    tokens = StaticTokens.of_file(path)
    async with served(Login(tokens), ADA) as ada:
        assert await ada.get() == "ada"
        path.write_text(json.dumps({BOB: {"name": "bob"}}))
        assert tokens._file is not None
        tokens._file.force_check()
        assert await outcome(ada.get()) == REFUSED


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ("{'a", "invalid JSON on line 1"),
        ('{"hunter2": "ada"}', "must contain a JSON object such as"),
        ('{"": {"name": "a"}}', "empty"),
        ('{"hunter2": {"name": "a"}, "hunter2": {"name": "b"}}', "duplicate token"),
    ],
)
def test_a_file_of_tokens_that_cannot_be_used_is_reported_without_its_text(
    tmp_path: Path, text: str, told: str
):
    path = tmp_path / "tokens.json"
    path.write_text(text)
    with pytest.raises(ValueError, match=told) as caught:
        StaticTokens.of_file(path)
    assert "hunter2" not in str(caught.value)


def certificate(**names: Any) -> dict[str, Any]:
    subject = tuple((("commonName", name),) for name in names.get("common_name", ()))
    return {"subject": subject, "subjectAltName": tuple(names.get("alternatives", ()))}


@pytest.mark.parametrize(
    ("shown", "name", "roles"),
    [
        (
            {"alternatives": [("DNS", "cart.shop"), ("URI", "spiffe://shop/cart")]},
            "spiffe://shop/cart",
            {"reader"},
        ),
        ({"common_name": ["ada"], "alternatives": [("DNS", "cart.shop")]}, "cart.shop", set()),
        ({"common_name": ["ada"]}, "ada", set()),
        ({"common_name": ["spiffe://shop/cart"]}, None, None),
        ({}, None, None),
    ],
)
def test_a_certificate_identifies_its_caller(shown: dict[str, Any], name: str | None, roles: Any):
    class Exchange:
        certificate = globals()["certificate"](**shown)

    exchange: Any = Exchange()
    method = rpcfw.spec_of(Orders).methods["get"]
    found = ClientCertificates({"spiffe://shop/cart": ["reader"]})(
        rpcfw.Call(method, (), server_context=exchange)
    )
    assert (found and found.name, found and set(found.roles)) == (name, roles)


async def test_a_service_logs_in_by_its_certificate_over_tls(tmp_path: Path):
    authority = trustme.CA()
    authority.cert_pem.write_to_path(str(tmp_path / "ca.pem"))
    for name in ("127.0.0.1", "cart.shop"):
        issued = authority.issue_cert(name).private_key_and_cert_chain_pem
        issued.write_to_path(str(tmp_path / f"{name}.pem"))
    listen = f"tls://127.0.0.1:0?cert={tmp_path}/127.0.0.1.pem&ca={tmp_path}/ca.pem&verify_client=1"
    login = Login(StaticTokens({ADA: rpcfw.Principal("ada")}), ClientCertificates({"cart.shop": ["support"]}))
    async with (
        rpcfw.serve(Orders(), listen=listen, middleware=[login]) as server,
        rpcfw.connect(f"{server.endpoint}?ca={tmp_path}/ca.pem&cert={tmp_path}/cart.shop.pem") as client,
    ):
        stub = client.stub(Orders)
        assert await stub.refund() == "cart.shop"
        for token, found in ((ADA, "ada"), ("expired", REFUSED)):  # a token takes precedence
            user = rpcfw.with_options(stub, metadata={"authorization": f"Bearer {token}"})
            assert await outcome(user.get()) == found


@pytest.mark.parametrize(
    ("scheme", "is_accepted"), [("Bearer", True), ("bEARER", True), ("Basic", False), ("", False)]
)
async def test_a_token_is_only_accepted_with_the_bearer_scheme(scheme, is_accepted):
    async with served(static_login()) as stub:
        call = rpcfw.with_options(stub, metadata={"authorization": f"{scheme} {ADA}"}).get()
        if is_accepted:
            assert await call == "ada"
        else:
            with pytest.raises(rpcfw.RpcError, match="invalid credentials"):
                await call


async def test_a_server_without_delegates_rejects_calls_on_behalf_of_a_user():
    async with served(static_login(), ADA) as ada:
        with pytest.raises(rpcfw.RpcError, match=r"'ada' is not allowed to call on behalf of other users$"):
            await rpcfw.with_options(ada, metadata=on_behalf_of(rpcfw.Principal("bob"))).get()


def test_a_rule_that_applies_to_no_method_is_an_error():
    @rpcfw.service
    class Vault:
        @requires("admin")
        async def open(self) -> None: ...

    static_login(rules={Orders: public})
    static_login(rules={Vault: requires("admin")})
    with pytest.raises(ValueError, match="@public would have no effect, because all methods of Vault"):
        static_login(rules={Vault: public})


def test_a_rule_that_the_implementation_outranks_is_an_error():
    @rpcfw.service
    class Vault:
        async def open(self) -> None: ...

        async def close(self) -> None: ...

    @requires("user")
    class Lenient(Vault): ...

    class WithException(Vault):
        @public
        async def close(self) -> None: ...

    login = static_login(rules={Vault: requires("admin")})
    with pytest.raises(ValueError, match="would have no effect"):
        rpcfw.serve(Lenient(), middleware=[login])
    rpcfw.serve(WithException(), middleware=[login])
