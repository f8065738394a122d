"""`Login` admits a cached token without its full check, but only if that check would have the same outcome."""

import asyncio
import json
import types

import jwt
import pytest

import rpcfw
from rpcfw.auth import JwtTokens, Login, public, refused, requires
from rpcfw.auth.login import _UNKNOWN
from tests.seed import seeded_rng
from tests.support.virtual_time import virtual_time

SECRETS = [f"secret number {number}, which has more than 32 bytes" for number in range(2)]
RULES = {"algorithms": ["HS256"], "issuer": None, "audience": None}


@rpcfw.service
class Shop:
    @public
    async def browse(self) -> None: ...

    async def buy(self) -> None: ...

    @requires("admin", "support")
    @requires("staff")
    async def refund(self) -> None: ...


METHODS = rpcfw.spec_of(Shop).methods


async def name_caller(call):
    return call.principal


async def outcome_of(handler, method, metadata):
    call = rpcfw.Call(METHODS[method], (), server_context=types.SimpleNamespace()).with_metadata(metadata)
    try:
        return await handler(call)
    except rpcfw.RpcError as error:
        return error.code, error.message


@pytest.mark.slow_cases
@pytest.mark.parametrize("source", ["fixed", "file", "function", "download"])
@virtual_time
async def test_cached_tokens_have_the_same_outcome_as_with_the_full_check(source, tmp_path, monkeypatch):
    rng, loop, path, fetches = seeded_rng(), asyncio.get_running_loop(), tmp_path / "key", [0, 0]
    monkeypatch.setattr("rpcfw.auth.jwt_tokens.wall_clock", loop.time)
    path.write_text(SECRETS[0])

    def login_of(place):
        async def fetch():
            fetches[place] += 1
            return path.read_text()

        tokens = JwtTokens({"fixed": SECRETS[0], "file": path}.get(source, fetch), **RULES)
        if source == "download":
            tokens._downloads_keys, tokens._keep_s = True, 400
        return Login(tokens, delegates="gateway")

    def issue():
        roles = rng.sample(["admin", "staff", "gateway"], rng.randint(0, 3))
        claims = {"sub": "ada", "roles": roles, "exp": loop.time() + rng.choice([5, 100, 5000])}
        return jwt.encode(claims, path.read_text(), "HS256")

    quick, full, tokens = login_of(0), login_of(1), [issue(), issue(), issue()]
    handler, full_checks, admit = quick(name_caller), [], JwtTokens.__call__
    monkeypatch.setattr(
        JwtTokens, "__call__", lambda self, call: full_checks.append(self) or admit(self, call)
    )
    for turn in range(600):
        if (draw := rng.random()) < 0.08:
            tokens[rng.randrange(3)] = issue()
        elif draw < 0.1 and source != "fixed":
            path.write_text(rng.choice(SECRETS))
        elif draw < 0.2:
            await asyncio.sleep(rng.choice([1, 20, 20, 310, 500]))
        metadata = {"authorization": f"Bearer {rng.choice(tokens)}"} if rng.random() < 0.95 else {}
        if rng.random() < 0.2:
            metadata["on-behalf-of"] = json.dumps({"name": "bob", "roles": []})
        method = rng.choice([*METHODS])
        found = await outcome_of(handler, method, metadata)
        assert found == await outcome_of(full.admit, method, metadata), turn
        await asyncio.sleep(0.01)  # refreshes finish
        assert fetches[0] == fetches[1], turn
    assert full_checks.count(quick.authenticators[0]) < 570


@pytest.mark.parametrize("place", ["verifier", "login", "authenticators"])
async def test_a_cached_token_can_be_revoked_by_a_subclass_or_another_authenticator(place):
    revoked = []

    def check(call):
        if revoked:
            raise refused("revoked")

    class RevocableTokens(JwtTokens):
        def __call__(self, call):
            return check(call) or super().__call__(call)

    class RevokingLogin(Login):
        async def admit(self, call):
            return check(call) or await super().admit(call)

    tokens = (RevocableTokens if place == "verifier" else JwtTokens)(SECRETS[0], **RULES)
    login = (RevokingLogin if place == "login" else Login)(tokens)
    handler, token = login(name_caller), jwt.encode({"sub": "ada", "exp": 2**40}, SECRETS[0], "HS256")
    for _ in range(3):
        assert (await outcome_of(handler, "buy", {"authorization": f"Bearer {token}"})).name == "ada"
    revoked.append(token)
    if place == "authenticators":
        login.authenticators = (check, tokens)
    assert (await outcome_of(handler, "buy", {"authorization": f"Bearer {token}"}))[1] == "revoked"


async def test_a_public_method_accepts_invalid_metadata_each_time():
    handler = Login(JwtTokens(SECRETS[0], **RULES))(name_caller)
    for _ in range(2):
        call = rpcfw.Call(
            METHODS["browse"], (), metadata_bytes=b"\x81\xa1n\x01", server_context=types.SimpleNamespace()
        )
        assert not (await handler(call)).name


async def test_no_role_lets_a_cached_token_skip_the_first_check_of_a_method():
    claims = {"sub": "ada", "roles": _UNKNOWN[0], "exp": 2**40}
    metadata = {"authorization": f"Bearer {jwt.encode(claims, SECRETS[0], 'HS256')}"}
    handler = Login(JwtTokens(SECRETS[0], **RULES))(name_caller)
    assert (await outcome_of(handler, "buy", metadata)).name == "ada"
    code, _ = await outcome_of(handler, "refund", metadata)
    assert code is rpcfw.Code.PERMISSION_DENIED
