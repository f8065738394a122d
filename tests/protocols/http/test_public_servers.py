"""Exposed methods, trusted proxies and CORS, over HTTP, Connect and gRPC."""

import contextlib
import itertools
import random

import fastapi
import httpx
import jwt
import pytest
from starlette.middleware.cors import CORSMiddleware

import rpcfw
import rpcfw.raft
from rpcfw import http
from rpcfw import transactions as tx
from rpcfw.auth import JwtTokens, Login
from rpcfw.generic import services_of
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from rpcfw.middleware import IdempotencyCache, MemoryIdempotencyStore, RateLimit
from rpcfw.raft.contract import Peer
from rpcfw.raft.services.replica import Replica
from rpcfw.transactions._branches import branches_of
from tests.protocols.http import raw


@rpcfw.service("shop.Site")
class Site:
    @http.post("/caller")
    async def caller(self) -> str:
        rpcfw.set_reply_metadata({"x-total": "1"})
        return f"{http.current_request().scheme} {rpcfw.current_call().peer.rpartition(':')[0]}"

    @http.post("/reset", form=True)
    async def reset(self, reason: str = "") -> None: ...


@rpcfw.service("shop.Admin")
class Admin:
    async def stop(self) -> None: ...


@contextlib.asynccontextmanager
async def serving(**options):
    protocols = [Http(**options), Grpc(expose=options.get("expose"))]
    async with (
        rpcfw.serve(Site(), Admin(), protocols=protocols),
        httpx.AsyncClient(base_url=protocols[0].endpoints[0], trust_env=False, verify=False) as web,
        rpcfw.connect(protocols[1].endpoints[0]) as grpc,
    ):
        yield web, grpc


@pytest.mark.slow_cases
@pytest.mark.parametrize("rest_only", [False, True])
@pytest.mark.parametrize(
    ("expose", "expected"),
    [
        ([], ""),
        ([Site], "caller reset"),
        (["/shop.Site/Caller", "shop.Admin"], "caller stop"),
        (["*"], "caller reset stop"),
    ],
)
async def test_only_exposed_methods_are_served_and_listed(expose, expected, rest_only):
    async with serving(expose=expose, rest_only=rest_only) as (web, grpc):
        documented = (await web.get("/openapi.json")).json()["paths"]
        reflected = str(await services_of(grpc)).lower()
        assert (await web.post("/rpcfw.Reflection/list")).status_code == 404
        for service, name in [("Site", "caller"), ("Site", "reset"), ("Admin", "stop")]:
            is_exposed = name in expected
            for path, exists in {
                f"/{name}": name != "stop",
                f"/shop.{service}/{name}": not rest_only,
            }.items():
                assert (await web.post(path)).is_success == (path in documented) == (is_exposed and exists)
            connect = await web.post(f"/shop.{service}/{name.title()}", json={})
            assert connect.is_success == (f"'{name}'" in reflected) == is_exposed


def test_the_services_of_raft_are_only_documented_if_exposed_by_name():
    paths = http.openapi(Admin, Peer, Replica, rpcfw.raft.Admin)["paths"]
    assert {path.split("/")[1] for path in paths} == {"shop.Admin"}
    assert "/raft.Peer/heartbeat" in http.openapi(Peer, http=Http(expose=[Peer]))["paths"]


def test_a_transaction_step_is_exposed_only_by_name():
    @rpcfw.service
    class Stock:
        async def count(self) -> None: ...

        @tx.after_commit()
        async def ship(self) -> None: ...

    for entry, path in [(Stock, "/Stock/count"), ("*", "/Stock/count"), ("Stock.ship", "/Stock/ship")]:
        assert [
            *http.openapi(Stock, branches_of("Stock"), rpcfw.raft.Admin, http=Http(expose=[entry]))["paths"]
        ] == [path]


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"expose": ["shop.Site/calller"]}, "cannot expose 'shop.Site/calller'"),
        ({"expose": [Site]}, "pass expose= to both"),
        ({"trusted_proxies": ["nginx"]}, "'nginx'"),
        ({"trusted_proxies": ["0.0.0.0/0"]}, "choose their address"),
        ({"cors_origins": ["*"], "cors_credentials": True}, "trusted origins"),
        ({"cors_origins": ["https://*shop.example"]}, "invalid value"),
    ],
)
def test_settings_that_would_not_protect_the_server_are_rejected(options, problem):
    with pytest.raises(ValueError, match=problem):
        rpcfw.serve(Site(), protocols=[Grpc(), Http(**options)])


@pytest.mark.parametrize("protocol", [Http, Grpc])
async def test_hidden_methods_are_not_served_natively_on_the_same_public_port(protocol):
    server = rpcfw.serve(Site(), Admin(), listen="tcp://0.0.0.0:0", protocols=[protocol(expose=[Site])])
    with pytest.raises(ValueError, match=f"native clients .* give {protocol.__name__} its own address"):
        await server.start()
    assert not server.endpoints


@pytest.mark.parametrize(
    ("listen", "protocol", "options"),
    [
        ("tcp://0.0.0.0:0", Http, {"listen": "0.0.0.0:0", "expose": [Site]}),
        ("tcp://0.0.0.0:0", Http, {}),
        ("tcp://0.0.0.0:0", Http, {"expose": [Site, Admin]}),
        ("tcp://0.0.0.0:0", Grpc, {"expose": ["*"]}),
        ("tcp://127.0.0.1:0", Http, {"expose": [Site]}),
        ("grpc://0.0.0.0:0", Grpc, {"expose": [Site]}),
    ],
)
async def test_a_server_starts_if_no_public_port_reveals_what_it_hides(listen, protocol, options):
    async with rpcfw.serve(Site(), Admin(), listen=listen, protocols=[protocol(**options)]) as server:
        assert server.endpoints


async def test_a_mounted_application_can_also_have_a_native_port():
    app = http.asgi(Site(), Admin(), http=Http(expose=[Site]), listen="tcp://0.0.0.0:0")
    async with app.lifespan(), httpx.AsyncClient(transport=httpx.ASGITransport(app)) as web:
        assert (await web.post("http://app/shop.Admin/stop", json={})).status_code == 404


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    "trusted", [[], ["10.0.0.0/8", "unix"], ["127.0.0.1", "10.0.0.0/8"], ["*", "10.0.0.0/8"]]
)
async def test_a_caller_cannot_choose_its_address(trusted):
    rng, forged = (
        random.Random(0),
        ["10.0.0.1", "127.0.0.1", "192.0.2.66", "", '"', "[", "," * 3000, "1" * 3000],
    )
    real = {"192.0.2.1": "192.0.2.1", "192.0.2.1:80": "192.0.2.1", "[2001:DB8::1]:80": "2001:db8::1"}
    real |= {"::ffff:192.0.2.1": "192.0.2.1", "unix:": "unknown", "fe80::1%x": "unknown"}
    async with serving(trusted_proxies=trusted) as (web, grpc):
        for (hop, address), proxies in itertools.product(real.items(), [[], ["10.1.1.1"]]):
            chain = ", ".join([*rng.sample(forged, rng.randrange(3)), hop, *proxies]).strip()
            headers = {"x-forwarded-for": chain, "x-forwarded-proto": "https", "forwarded": "for=192.0.2.66"}
            expected = f"https {address}" if {"*", "127.0.0.1"} & {*trusted} else "http 127.0.0.1"
            assert (await web.post("/caller", headers=headers)).json() == expected
            assert await rpcfw.with_options(grpc.stub(Site), metadata=headers).caller() == expected


async def test_credentials_are_allowed_only_for_origins_that_match_a_pattern():
    origins = ["https://*.shop.example", "http://localhost:*"]
    allowed = ["https://a-1.shop.example", "http://localhost:5173", "http://localhost"]
    others = ["https://shop.example", "https://ashop.example", "https://a.shop.example.test", "null"]
    async with serving(cors_origins=origins, cors_credentials=True) as (web, _):
        for origin in [*allowed, *others, "http://a.shop.example", "http://localhost.test"]:
            headers = {
                "origin": origin,
                "access-control-request-method": "POST",
                "authorization": "Basic YTpi",
            }
            for response in (
                await web.options("/caller", headers=headers),
                await web.post("/caller", headers=headers),
            ):
                seen = [
                    response.headers.get(f"access-control-allow-{name}") for name in ("origin", "credentials")
                ]
                assert (response.is_success, *seen) == (
                    (True, origin, "true") if origin in allowed else (False, None, None)
                )
            assert ("x-total" in response.headers.get("access-control-expose-headers", "")) == (
                origin in allowed
            )


@pytest.mark.parametrize("by_parent", [False, True])
@pytest.mark.parametrize("allowed", ["https://app.example", "https://other.example", "*"])
async def test_a_cross_site_form_needs_an_allowed_origin_and_cookies_need_a_named_one(allowed, by_parent):
    rpc, app = http.asgi(Site(), http=Http(cors_origins=[] if by_parent else [allowed])), fastapi.FastAPI()
    app.mount("/", rpc)
    app.add_middleware(CORSMiddleware, allow_origins=[allowed] if by_parent else [])
    async with (
        rpc.lifespan(),
        httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://a") as web,
    ):
        for credentials in ({}, {"cookie": "a=1"}, {"authorization": "Basic YTpi"}):
            response = await web.post(
                "/reset", data={"reason": "x"}, headers={"origin": "https://app.example", **credentials}
            )
            assert response.is_success == ("app" in allowed or (allowed == "*" and not credentials))
        hidden = await web.post(
            "/reset", data={"reason": "x"}, headers={"sec-fetch-site": "cross-site", "cookie": "a=1"}
        )
        assert hidden.status_code == 403


@pytest.mark.both_loops(uvloop="scenarios")
async def test_users_of_two_issuers_share_neither_limits_nor_outcomes():
    @rpcfw.service
    class Me:
        async def issuer(self) -> str:
            return rpcfw.current_call().principal.claims["iss"]

    login = Login(JwtTokens("s" * 32, algorithms=["HS256"], issuer=["a", "b"], audience=None, roles="roles"))
    async with raw.serving(
        Me(),
        middleware=[login, RateLimit(0.001, per_user=True), IdempotencyCache(store=MemoryIdempotencyStore())],
    ) as site:
        for issuer in "ab":
            token = jwt.encode({"sub": "1", "iss": issuer, "exp": 2**32}, "s" * 32)
            headers = {"authorization": f"Bearer {token}", "idempotency-key": "1"}
            assert (await site.ask("/Me/issuer", {}, headers)).json() == issuer
