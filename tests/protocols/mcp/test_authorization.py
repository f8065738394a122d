"""A caller only sees the tools that it may call, and learns where to get a token."""

import re
import time

import jwt
import pytest

import rpcfw
from rpcfw._core.interface.dependencies import warn_once
from rpcfw.auth import JwtTokens, Login, Principal, public, requires
from rpcfw.mcp import Mcp, tool
from rpcfw.middleware import RateLimit, only_for
from tests.protocols.http.raw import serving
from tests.protocols.mcp.raw import EARLIER, error_of, message, tool_call

SECRET, ISSUER = "s" * 32, "https://login.shop.example"
METADATA = "/.well-known/oauth-protected-resource/mcp"


@rpcfw.service
class Orders:
    @public
    @tool
    async def hours(self) -> None: ...

    @tool
    async def get(self) -> None: ...

    @requires("admin", "orders:write")
    @tool
    async def refund(self) -> None: ...

    @tool
    async def relay(self) -> None:
        raise rpcfw.RpcError(rpcfw.Code.UNAUTHENTICATED, "the bank has rejected our token", executed=False)


def login(issuer=ISSUER, **options):
    return Login(
        JwtTokens(SECRET, algorithms=["HS256"], issuer=issuer, audience=None, roles="scope"), **options
    )


def bearer(scope="", valid_s=600):
    claims = {"sub": "ada", "iss": ISSUER, "scope": scope, "exp": time.time() + valid_s}
    return {"authorization": f"Bearer {jwt.encode(claims, SECRET)}"}


LOGINS = {
    "everywhere": login,
    "public reflection": lambda: login(rules={rpcfw.Reflection: public}),
    "scoped": lambda: only_for(Orders, login()),
}


@pytest.mark.parametrize("name", LOGINS)
async def test_the_list_has_exactly_the_tools_that_the_caller_may_call(name):
    async with serving(Orders(), http=Mcp(), middleware=[LOGINS[name]()]) as site:
        for headers, count in [(bearer("admin"), 4), (bearer(), 3), ({}, 1)]:
            names = ("hours", "get", "refund", "relay")
            allowed = [
                each for each in names if (await site.ask(*tool_call(each, {}, headers))).status == 200
            ]
            assert len(allowed) == count
            response = await site.ask(*message("tools/list", {}, headers))
            if name == "everywhere" and not headers:
                assert response.status == 401
            else:
                assert [each["name"] for each in response.json()["result"]["tools"]] == allowed
        assert (await site.ask(*message("tools/list", {}, bearer(valid_s=-60)))).status == 401


@pytest.mark.parametrize(
    "sent",
    [
        message("server/discover"),
        message("initialize", version=EARLIER),
        tool_call("get"),
        tool_call("get", {"other": 1}),
        tool_call("unknown"),
    ],
)
async def test_an_anonymous_caller_only_learns_where_to_get_a_token(sent):
    async with serving(Orders(), http=Mcp(scopes=["orders:write"]), middleware=[login()]) as site:
        response = await site.ask(*sent)
        assert (response.status, error_of(response.json())["code"]) == (401, "UNAUTHENTICATED")
        assert (
            response.headers["www-authenticate"] == f'Bearer resource_metadata="http://localhost{METADATA}"'
        )
        assert (await site.ask(f"GET {METADATA}")).json() == {
            "resource": "http://localhost/mcp",
            "authorization_servers": [ISSUER],
            "bearer_methods_supported": ["header"],
            "scopes_supported": ["orders:write"],
        }


async def test_a_missing_scope_is_named():
    mcp = Mcp(url="https://shop.example/v1/mcp", scopes=["orders:read", "orders:write"])
    path = "/.well-known/oauth-protected-resource/v1/mcp"
    check = login(rules={Orders: requires("orders:read")})
    async with serving(Orders(), http=mcp, middleware=[check]) as site:
        response = await site.ask(*tool_call("refund", {}, bearer()))
        assert (await site.ask(f"GET {path}")).json()["resource"] == "https://shop.example/v1/mcp"
    assert response.status == 403
    assert response.headers["www-authenticate"] == (
        f'Bearer error="insufficient_scope", scope="orders:write", resource_metadata="https://shop.example{path}"'
    )


async def test_an_error_from_a_handler_does_not_make_the_client_repeat_the_call():
    async with serving(Orders(), http=Mcp(), middleware=[login()]) as site:
        response = await site.ask(*tool_call("relay", {}, bearer()))
    assert (response.status, response.json()["result"]["isError"]) == (200, True)
    assert "www-authenticate" not in response.headers


async def test_the_host_header_stays_text_in_a_challenge():
    async with serving(Orders(), http=Mcp(), middleware=[login()]) as site:
        response = await site.ask(*tool_call("get", {}, {"host": 'a";scope="admin'}))
    assert response.headers["www-authenticate"].startswith(
        'Bearer resource_metadata="http://a%22%3Bscope%3D%22admin/'
    )


async def test_without_an_issuer_there_is_no_metadata():
    async with serving(Orders(), http=Mcp(), middleware=[login("website")]) as site:
        assert (await site.ask(*tool_call("get"))).headers["www-authenticate"] == "Bearer"
        assert (await site.ask(f"GET {METADATA}")).status == 404
    with pytest.raises(ValueError, match="pass authorization_servers"):
        rpcfw.serve(Orders(), middleware=[login("website")], protocols=[Mcp(scopes=["read"])])


def test_oauth_options_require_a_login():
    @rpcfw.service
    class Open:
        @tool
        async def get(self) -> None: ...

    with pytest.raises(ValueError, match="no tool checks tokens"):
        rpcfw.serve(Open(), protocols=[Mcp(authorization_servers=[ISSUER])])


@pytest.mark.parametrize("is_scoped", [False, True])
async def test_a_listing_authenticates_with_the_metadata_of_earlier_middleware(is_scoped):
    checked = []

    def translate(handler):
        return lambda call: handler(call.with_metadata({"user": call.metadata["x-api-key"]}))

    def authenticate(call):
        checked.append(call.metadata["user"])
        return Principal(checked[-1])

    check = only_for(Orders, Login(authenticate)) if is_scoped else Login(authenticate)
    async with serving(Orders(), http=Mcp(), middleware=[translate, check]) as site:
        response = await site.ask(*message("tools/list", {}, {"x-api-key": "ada"}))
    assert [each["name"] for each in response.json()["result"]["tools"]] == ["hours", "get", "relay"]
    assert checked == ["ada", "ada"]  # once for the list, and once before it hides `refund`


async def listed(site, headers):
    response = await site.ask(*message("tools/list", {}, headers))
    return [each["name"] for each in response.json()["result"]["tools"]]


@pytest.mark.parametrize("is_scoped", [False, True])
async def test_a_tool_is_listed_if_the_caller_only_has_its_role_for_that_method(is_scoped):
    check = Login(lambda call: Principal("ada", frozenset(["admin"] * (call.method.name == "refund"))))
    async with serving(
        Orders(), http=Mcp(), middleware=[only_for(Orders, check) if is_scoped else check]
    ) as site:
        assert (await site.ask(*tool_call("refund"))).status == 200
        assert await listed(site, {}) == ["hours", "get", "refund", "relay"]


@rpcfw.service
class Payroll:
    @tool
    @requires("admin")
    async def pay(self, user: str) -> None: ...


async def test_credentials_for_one_service_only_list_its_tools():
    def authenticate(call):
        return (
            Principal("ada", frozenset(["admin"])) if call.metadata["x-key"] == call.method.service else None
        )

    scoped = [only_for(Orders, check := Login(authenticate)), only_for(Payroll, check)]
    async with serving(Orders(), Payroll(), http=Mcp(), middleware=scoped) as site:
        assert await listed(site, {"x-key": "Payroll"}) == ["hours", "pay"]
        assert await listed(site, {"x-key": rpcfw.spec_of(Orders).name}) == [
            "hours",
            "get",
            "refund",
            "relay",
        ]


@pytest.mark.parametrize("is_scoped", [False, True])
async def test_an_authenticator_that_reads_arguments_does_not_break_the_list(is_scoped, caplog):
    def authenticate(call):
        is_admin = call.method.name == "pay" and call.arguments[0] == "ada"
        return Principal("ada", frozenset(["admin"] * is_admin))

    warn_once.cache_clear()
    check = only_for(Payroll, Login(authenticate)) if is_scoped else Login(authenticate)
    async with serving(Payroll(), http=Mcp(), middleware=[check]) as site:
        assert await listed(site, {}) == []
    assert "MCP hides Payroll/pay, because an authenticator raised IndexError" in caplog.text


async def test_scoped_middleware_reveals_no_tool():
    scoped = only_for(Orders, lambda handler: handler, RateLimit(100), login())
    async with serving(Orders(), http=Mcp(), middleware=[scoped]) as site:
        assert await listed(site, bearer()) == ["hours", "get", "relay"]


async def test_a_listing_tries_invalid_credentials_only_once():
    checked = []
    async with serving(Orders(), http=Mcp(), middleware=[only_for(Orders, Login(checked.append))]) as site:
        assert (await site.ask(*message("tools/list", {}, bearer()))).status == 401
    assert len(checked) == 1


async def test_an_anonymous_caller_without_any_tool_is_asked_for_a_token():
    async with serving(Orders(), http=Mcp(expose=["Orders/get"]), middleware=[LOGINS["scoped"]()]) as site:
        response = await site.ask(*message("tools/list"))
    assert (response.status, METADATA in response.headers["www-authenticate"]) == (401, True)


async def test_each_of_two_logins_judges_its_own_caller():
    @rpcfw.service
    class Stock:
        @tool
        async def count(self) -> None: ...

    gateway = Login(lambda call: Principal("proxy", frozenset(["proxy"])), rules={Stock: requires("proxy")})
    async with serving(Stock(), http=Mcp(), middleware=[gateway, login()]) as site:
        assert (await site.ask(*message("tools/list", {}, bearer()))).json()["result"]["tools"]


async def test_a_missing_scope_for_connecting_is_named():
    check = login(rules={rpcfw.Reflection: requires("mcp")})
    async with serving(Orders(), http=Mcp(scopes=["mcp"]), middleware=[check]) as site:
        response = await site.ask(*message("server/discover", {}, bearer()))
    assert 'error="insufficient_scope", scope="mcp"' in response.headers["www-authenticate"]


def owns_order(order_id: int) -> bool:
    if order_id == 0:
        raise rpcfw.RpcError(rpcfw.Code.UNAUTHENTICATED, "sign in again")
    if order_id < 0:
        raise rpcfw.RpcError(rpcfw.Code.PERMISSION_DENIED, "not your order", executed=False)
    return order_id == 7


@rpcfw.service
class Returns:
    @tool
    @requires("read")
    @requires("admin", "write")
    @rpcfw.guard(owns_order)
    async def cancel(self, order_id: int) -> None: ...


@pytest.mark.parametrize(
    ("order_id", "status", "code"),
    [(77, 200, "PERMISSION_DENIED"), (-1, 200, "PERMISSION_DENIED"), (0, 401, "UNAUTHENTICATED")],
)
async def test_a_guard_gives_a_tool_error_unless_it_asks_for_authentication(order_id, status, code):
    async with serving(Returns(), http=Mcp(scopes=["read", "write"]), middleware=[login()]) as site:
        response = await site.ask(*tool_call("cancel", {"order_id": order_id}, bearer("read write")))
    assert (response.status, error_of(response.json())["code"]) == (status, code)
    assert ("www-authenticate" in response.headers) == (status == 401)


@pytest.mark.parametrize(
    ("granted", "asked"),
    [("", ["read write"]), ("read", ["write"]), ("admin", ["read"]), ("read write", [])],
)
async def test_a_challenge_only_asks_for_scopes_that_the_token_lacks(granted, asked):
    async def block(call):
        raise rpcfw.RpcError(rpcfw.Code.PERMISSION_DENIED, "this account is blocked", executed=False)

    middleware = [login(), lambda handler: block]
    async with serving(Returns(), http=Mcp(scopes=["read", "write"]), middleware=middleware) as site:
        response = await site.ask(*tool_call("cancel", {"order_id": 7}, bearer(granted)))
    assert response.status == 403
    assert re.findall(r'scope="(.*?)"', response.headers["www-authenticate"]) == asked


def test_a_scope_that_no_tool_requires_is_rejected():
    scopes = ["openid", "offline_access", "connect", "orders:read", "orders:write"]
    connecting = {rpcfw.Reflection: requires("connect")}
    with pytest.raises(ValueError, match=r"add @requires\('orders:read'\).* optional_scopes"):
        rpcfw.serve(Orders(), middleware=[login(rules=connecting)], protocols=[Mcp(scopes=scopes)])
    check = login(rules={**connecting, Orders: requires("orders:read")})
    rpcfw.serve(Orders(), middleware=[check], protocols=[Mcp(scopes=scopes)])


async def test_an_optional_scope_is_published_but_needs_no_rule():
    mcp = Mcp(scopes=["orders:write"], optional_scopes=["orders:history"])
    async with serving(Orders(), http=mcp, middleware=[login()]) as site:
        metadata = (await site.ask(f"GET {METADATA}")).json()
        assert (await site.ask(*tool_call("get", {}, bearer()))).status == 200
    assert metadata["scopes_supported"] == ["orders:write", "orders:history"]
