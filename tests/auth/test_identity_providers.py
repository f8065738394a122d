"""`JwtTokens` downloads keys from a mock identity provider on loopback."""

import asyncio
import contextlib
import gzip
import itertools
import json
import os
import resource
import ssl
import subprocess
import sys
import time
from pathlib import Path

import jwt
import pytest
import trustme
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

import rpcfw
from rpcfw._core.idempotency_keys import KEY
from rpcfw.auth import JwtTokens, Login, jwks, refreshed
from rpcfw.middleware import IdempotencyCache, MemoryIdempotencyStore

pytestmark = pytest.mark.scenarios

KEYS = {
    "ES256": ec.generate_private_key(ec.SECP256R1()),
    "RS256": rsa.generate_private_key(65537, 2048),
    "EdDSA": ed25519.Ed25519PrivateKey.generate(),
}
DISCOVERY, OK = "/.well-known/openid-configuration", b"HTTP/1.1 200 OK\r\n\r\n"
AUTHORITY, TRUST = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
AUTHORITY.configure_trust(TRUST)


@rpcfw.service
class Api:
    async def run(self) -> None: ...


def jwk(name="ES256", *, is_private=False, **changes):
    key = KEYS[name] if is_private else KEYS[name].public_key()
    return {**jwt.get_algorithm_by_name(name).to_jwk(key, as_dict=True), "kid": name, **changes}


def redirect(url):
    return [f"HTTP/1.1 302 Found\r\nlocation: {url}\r\n\r\n".encode()]


class Provider:
    """Answers each path with a JSON object, or with raw chunks."""

    def __init__(self, certified=""):
        self.requests, self.tasks, self.tls = [], [], None
        if certified:
            self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            AUTHORITY.issue_cert(certified).configure_cert(self.tls)

    async def __aenter__(self):
        self.server = await asyncio.start_server(self.answer, "127.0.0.1", 0, ssl=self.tls)
        self.url = f"http{'s' * bool(self.tls)}://127.0.0.1:{self.server.sockets[0].getsockname()[1]}"
        self.pages = {
            DISCOVERY: {"issuer": self.url, "jwks_uri": f"{self.url}/keys"},
            "/keys": {"keys": [jwk()]},
        }
        self.tokens = JwtTokens.of_issuer(self.url, audience="api", ca=TRUST)
        return self

    async def __aexit__(self, *_):
        self.server.close()
        await asyncio.gather(*self.tasks)

    async def answer(self, reader, writer):
        self.tasks.append(asyncio.current_task())
        with contextlib.suppress(OSError, EOFError), contextlib.closing(writer):
            self.requests.append(path := (await reader.readuntil(b"\r\n\r\n")).split()[1].decode())
            page = self.pages.get(path, [b"HTTP/1.1 503 Down\r\n\r\n"])
            for chunk in [OK, json.dumps(page).encode()] if isinstance(page, dict) else page:
                writer.write(chunk)
                await writer.drain()
                await asyncio.sleep(0)
        with contextlib.suppress(OSError):
            await writer.wait_closed()

    def age(self, seconds):
        self.tokens._fetched_at -= seconds
        self.tokens._requested_at -= seconds

    async def outcome(self, name="ES256", kid=None, scheme="Bearer", others=(), **claims):
        claims = {"sub": "ada", "iss": self.url, "aud": "api", "exp": time.time() + 600, **claims}
        token = jwt.encode(claims, KEYS[name], name, {"kid": kid or name})
        call = rpcfw.Call(rpcfw.spec_of(Api).methods["run"], ()).with_metadata(
            {"authorization": f"{scheme} {token}"}
        )
        try:
            return (await Login(*others, self.tokens).admit(call)).name
        except rpcfw.RpcError as error:
            return error.code.name


@pytest.fixture(autouse=True)
def _one_direct_attempt(monkeypatch):
    monkeypatch.setattr("rpcfw.auth.jwt_tokens._RECOVERY_S", 60)
    monkeypatch.setattr(refreshed, "ATTEMPTS", 1)
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


async def test_calls_share_downloads_and_follow_a_rotation():
    async with Provider() as provider:
        assert {*await asyncio.gather(*(provider.outcome() for _ in range(20)))} == {"ada"}
        provider.pages["/keys"] = {"keys": [jwk(use="enc"), jwk("RS256"), jwk("EdDSA")]}
        provider.age(11)
        assert await provider.outcome("RS256") == await provider.outcome("EdDSA") == "ada"
        assert {await provider.outcome(kid=kid) for kid in (*KEYS, *"abcdef")} == {"UNAUTHENTICATED"}
        assert await provider.outcome("RS256", aud="other") == "UNAUTHENTICATED"
        assert await provider.outcome("RS256", iss=f"{provider.url}/") == "UNAUTHENTICATED"
        assert provider.requests == [DISCOVERY, "/keys"] * 2


async def test_an_outage_keeps_the_keys_for_a_limited_time():
    async with Provider() as provider:
        assert await provider.outcome() == "ada"
        pages, provider.pages = provider.pages, {}
        provider.age(3000)
        assert await provider.outcome() == "ada"
        assert await provider.outcome("RS256") == await provider.outcome("RS256") == "UNAVAILABLE"
        assert await provider.outcome("RS256", kid="ES256") == "UNAUTHENTICATED"
        provider.age(601)
        assert {await provider.outcome() for _ in range(9)} == {"UNAVAILABLE"}
        assert len(provider.requests) == 4
        provider.pages = pages
        provider.age(11)
        assert await provider.outcome() == "ada"


@pytest.mark.parametrize("remaining", [[], [{"use": "enc"}], [{"name": "RS256"}]])
async def test_an_idle_server_rejects_a_withdrawn_key(remaining):
    async with Provider() as provider:
        assert await provider.outcome() == "ada"
        provider.pages["/keys"] = {"keys": [jwk(**each) for each in remaining]}
        provider.age(3000)
        assert await provider.outcome() in ("UNAVAILABLE", "UNAUTHENTICATED")


async def test_the_discovered_issuer_must_match(caplog):
    async with Provider() as provider:
        issuer = provider.pages[DISCOVERY]["issuer"] = f"{provider.url}/"
        assert await provider.outcome(iss=issuer) == "UNAVAILABLE"
        assert f"its issuer is {issuer!r}" in caplog.text
        provider.tokens = JwtTokens.of_issuer(issuer, audience="api", ca=TRUST)
        assert await provider.outcome(iss=issuer) == "ada"


async def test_bad_responses_are_an_outage():
    for path in (DISCOVERY, "/keys"):
        for page in (
            [],
            [b"nonsense"],
            [OK, b"<html>\xff"],
            [OK, b'{"keys":' + b"[" * 100_000],
            [OK, b'{"keys":[' + b"{}," * 170_000 + b"{}]}"],
            [OK[:-2], b"content-length: 99999999999\r\n\r\n{"],
            [OK[:-2], b"content-encoding: gzip\r\n\r\n", gzip.compress(bytes(1 << 20)) * 400],
            itertools.chain([OK], itertools.repeat(b" " * 65536)),
            itertools.chain([OK[:-2]], itertools.repeat(b"a: b\r\n" * 9999)),
            *map(redirect, (path, "ftp://127.0.0.1/", "http://[")),
            {"keys": 1},
            {"keys": [None, {"kty": "oct", "k": "a" * 64}, jwk(is_private=True), jwk(key_ops=["encrypt"])]},
        ):
            async with Provider() as provider:
                provider.pages[path] = page
                assert await provider.outcome() == "UNAVAILABLE"


@pytest.mark.slow
def test_bad_responses_fit_under_a_memory_cap():
    result = subprocess.run([sys.executable, __file__], check=True, timeout=120, capture_output=True)
    assert b"MemoryError" not in result.stderr


@pytest.mark.parametrize("value", [None, -1, "", "AA", "\ud800", [], {}, [[]]], ids=ascii)
async def test_a_malformed_key_does_not_hide_the_others(value):
    async with Provider() as provider:
        keys = [jwk(name, **{field: value}) for name in KEYS for field in (*jwk(name), "alg")]
        provider.pages["/keys"] = {"keys": [*keys, {"x5c": value}, jwk()]}
        assert await provider.outcome() == "ada"


async def test_a_dripping_response_times_out(monkeypatch, caplog):
    monkeypatch.setattr(jwks, "_TIMEOUT_S", 0.05)
    async with Provider() as provider:
        provider.pages[DISCOVERY] = itertools.chain([OK], itertools.repeat(b" "))
        assert await provider.outcome() == "UNAVAILABLE"
    assert "no complete response" in caplog.text


async def test_certificates_are_verified():
    async with Provider("127.0.0.1") as provider, Provider("localhost") as misnamed:
        assert await misnamed.outcome() == "UNAVAILABLE"
        provider.pages["/old"] = redirect("/keys")
        with AUTHORITY.cert_pem.tempfile() as path:
            for ca, expected in ((None, "UNAVAILABLE"), (path, "ada")):
                provider.tokens = JwtTokens.of_jwks(f"{provider.url}/old", issuer=None, audience="api", ca=ca)
                assert await provider.outcome() == expected


async def test_https_never_leads_to_http():
    async with Provider() as plain, Provider("127.0.0.1") as one, Provider("127.0.0.1") as two:
        one.pages["/keys"] = redirect(f"{plain.url}/keys")
        two.pages[DISCOVERY]["jwks_uri"] = f"{plain.url}/keys"
        assert await one.outcome() == await two.outcome() == "UNAVAILABLE"
        assert not plain.requests


async def test_only_https_uses_the_proxy(monkeypatch):
    async with Provider() as proxy, Provider() as plain, Provider("127.0.0.1") as provider:
        monkeypatch.setenv("HTTPS_PROXY", proxy.url)
        monkeypatch.setenv("HTTP_PROXY", proxy.url)
        assert (await plain.outcome(), await provider.outcome()) == ("ada", "UNAVAILABLE")
        monkeypatch.setenv("NO_PROXY", "127.0.0.1")
        provider.age(11)
        assert await provider.outcome() == "ada"
        assert proxy.requests == [provider.url.removeprefix("https://")]


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"issuer": "http://login.invalid"}, "https://"),
        ({"issuer": "ftp://127.0.0.1"}, "https://"),
        ({"issuer": ""}, "https://"),
        ({"issuer": f"https://127.0.0.1{DISCOVERY}"}, "'iss' claim"),
        ({"algorithms": ["HS256"]}, "are public"),
        ({"ca": "missing.pem"}, "missing.pem"),
        ({"ca": ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)}, "must verify"),
        ({"keep_s": 1}, "at least"),
        ({"scheme": "Token "}, "single word"),
    ],
)
def test_unsafe_options_are_rejected_without_a_request(options, problem):
    with pytest.raises(ValueError, match=problem):
        JwtTokens.of_issuer(**{"issuer": "https://127.0.0.1", "audience": "api", "ca": TRUST, **options})


@pytest.mark.parametrize("count", [0, 1])
async def test_another_scheme_is_accepted_beside_bearer(count):
    others = [
        JwtTokens(jwk("EdDSA"), algorithms=["EdDSA"], issuer=None, audience="api", roles="roles")
    ] * count
    async with Provider() as provider:
        provider.tokens = JwtTokens(
            jwk(), algorithms=["ES256"], issuer=None, audience="api", roles="roles", scheme="Token"
        )
        assert {
            await provider.outcome(scheme=each, others=others) for each in ("Token", "token", "Bearer")
        } == {"ada"}
        assert await provider.outcome(scheme="Basic", others=others) == "UNAUTHENTICATED"
        assert await provider.outcome("EdDSA", scheme="Token", others=others) == "UNAUTHENTICATED"


if __name__ == "__main__":
    refreshed.ATTEMPTS = 1
    if sys.platform == "linux":  # macOS does not enforce this limit
        used = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
        resource.setrlimit(resource.RLIMIT_AS, (used + (128 << 20),) * 2)
    asyncio.run(test_bad_responses_are_an_outage())


def test_keep_s_must_be_a_number():
    with pytest.raises(TypeError, match="keep_s='3600' is a string"):
        JwtTokens.of_issuer("https://127.0.0.1", audience="api", ca=TRUST, keep_s="3600")


async def test_localhost_does_not_require_https():
    async with Provider() as provider:
        url = f"{provider.url.replace('127.0.0.1', 'localhost')}/keys"
        provider.tokens = JwtTokens.of_jwks(url, issuer=provider.url, audience="api", ca=TRUST)
        assert await provider.outcome() == "ada"


async def test_an_unknown_key_is_unavailable_from_the_first_failed_download():
    async with Provider() as provider:
        assert await provider.outcome() == "ada"
        provider.pages = {}
        provider.age(11)
        assert await provider.outcome("RS256") == "UNAVAILABLE"


async def test_a_private_key_verifies_its_own_tokens():
    async with Provider() as provider:
        key = jwk("RS256", is_private=True)
        provider.tokens = JwtTokens(key, algorithms=["RS256"], issuer=None, audience="api")
        assert await provider.outcome("RS256") == "ada"


async def test_users_of_two_issuers_with_one_key_set_do_not_share_idempotency_keys(rpcfw_memory):
    @rpcfw.service
    class Issuers:
        async def issuer(self) -> str:
            return rpcfw.current_call().principal.claims["iss"]

    async with Provider() as provider:
        tokens = JwtTokens.of_jwks(f"{provider.url}/keys", issuer=None, audience=None, ca=TRUST)
        async with rpcfw_memory(
            Issuers(), middleware=[Login(tokens), IdempotencyCache(store=MemoryIdempotencyStore())]
        ) as client:
            for issuer in ("first", "second"):
                token = jwt.encode(
                    {"sub": "ada", "iss": issuer, "exp": time.time() + 600}, KEYS["ES256"], "ES256"
                )
                metadata = {"authorization": f"Bearer {token}", KEY: "same"}
                assert await rpcfw.with_options(client.stub(Issuers), metadata=metadata).issuer() == issuer


NOT_FOUND = [b"HTTP/1.1 404 Not Found\r\n\r\n"]


@pytest.mark.sampled
@pytest.mark.parametrize("path", ["", "/tenants/shop", "/tenants/shop/"])
@pytest.mark.parametrize("openid_page", [NOT_FOUND, [OK, b"<html>"]])
async def test_discovery_reads_oauth_metadata_if_there_is_no_openid_document(path, openid_page):
    async with Provider() as provider:
        issuer, metadata = provider.url + path, "/.well-known/oauth-authorization-server" + path.rstrip("/")
        provider.pages[path.rstrip("/") + DISCOVERY] = openid_page
        provider.pages[metadata] = {"issuer": issuer, "jwks_uri": f"{provider.url}/keys"}
        provider.tokens = JwtTokens.of_issuer(issuer, audience="api")
        assert await provider.outcome(iss=issuer) == "ada"
        assert provider.requests[1:] == [metadata, "/keys"]


async def test_oauth_metadata_must_name_the_same_issuer(caplog):
    async with Provider() as provider:
        metadata = {**provider.pages[DISCOVERY], "issuer": "https://other.example"}
        provider.pages |= {DISCOVERY: NOT_FOUND, "/.well-known/oauth-authorization-server": metadata}
        assert await provider.outcome() == "UNAVAILABLE"
    assert "other.example" in caplog.text


async def test_plain_http_beyond_loopback_must_be_allowed(monkeypatch):
    async with Provider() as provider:
        monkeypatch.setattr(jwks, "is_loopback", lambda host: False)
        with pytest.raises(ValueError, match="pass allow_http=True"):
            JwtTokens.of_jwks(f"{provider.url}/keys", issuer=None, audience="api")
        provider.tokens = JwtTokens.of_issuer(provider.url, audience="api", allow_http=True)
        assert await provider.outcome() == "ada"


async def test_allow_http_does_not_let_https_lead_to_http(caplog):
    async with Provider() as plain, Provider("127.0.0.1") as provider:
        provider.pages[DISCOVERY]["jwks_uri"] = f"{plain.url}/keys"
        provider.tokens = JwtTokens.of_issuer(provider.url, audience="api", ca=TRUST, allow_http=True)
        assert await provider.outcome() == "UNAVAILABLE"
        assert not plain.requests
    assert "keys must come from an https:// URL" in caplog.text
