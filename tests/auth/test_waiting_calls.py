"""A token's expiry is compared with the arrival of a one-way call, however long the call waits in the backlog."""

import asyncio
import contextlib

import jwt
import pytest

import rpcfw
from rpcfw.auth import JwtTokens, Login, Principal, refused
from rpcfw.grpc import Grpc
from tests.protocols.grpc.service import grpc_url
from tests.protocols.native.one_way import Mail, count_lost
from tests.support.harness import Harness, limits
from tests.support.virtual_time import now, virtual_time

SECRET, OTHER_SECRET = (f"secret number {number}, which has more than 32 bytes" for number in range(2))
RULES = {"algorithms": ["HS256"], "issuer": None, "audience": None, "leeway_s": 0, "roles": "roles"}

pytestmark = pytest.mark.parametrize("protocol", ["native", "grpc"])


@pytest.fixture(autouse=True)
def virtual_wall_clock(monkeypatch):
    monkeypatch.setattr("rpcfw.auth.jwt_tokens.wall_clock", now)


def token(lifetime_s):
    return jwt.encode({"sub": "ada", "exp": now() + lifetime_s}, SECRET)


@contextlib.asynccontextmanager
async def mailing(protocol, *authenticators):
    """Yield a service that runs one call at a time, and a function that returns a stub with a token."""
    harness, mail = Harness("mem"), Mail()
    server = await harness.serve(
        mail, middleware=[Login(*authenticators)], limits=limits(max_running=1), protocols=[Grpc()]
    )
    url = server.endpoint if protocol == "native" else grpc_url(server.endpoint)
    async with rpcfw.connect(url, transports=harness.transports, retry=None) as client:
        yield (
            mail,
            lambda token: client.stub(Mail).with_options(metadata={"authorization": f"Bearer {token}"}),
        )
    await harness.close()


class Subclass(JwtTokens):
    """`Login` has no shortcut for the cached tokens of a subclass."""


async def fetch_secret():
    return SECRET


VERIFIERS = {
    "one": lambda: [JwtTokens(SECRET, **RULES)],
    "several": lambda: [JwtTokens(OTHER_SECRET, **RULES), JwtTokens(SECRET, **RULES)],
    "subclass": lambda: [Subclass(SECRET, **RULES)],
    "fetched keys": lambda: [JwtTokens(fetch_secret, **RULES)],
}


@pytest.mark.parametrize("verifiers", VERIFIERS)
@virtual_time
async def test_a_call_runs_although_its_token_expires_while_it_waits(protocol, verifiers, caplog):
    async with mailing(protocol, *VERIFIERS[verifiers]()) as (mail, stub):
        cached, new = token(1), token(2)
        await stub(cached).send(0, 5)
        await stub(cached).send(1)
        await stub(new).send(2)
        await asyncio.sleep(6)
        assert mail.finished == [0, 1, 2]
    assert count_lost(caplog) == 0


@pytest.mark.parametrize("verifiers", VERIFIERS)
@virtual_time
async def test_a_call_that_arrives_after_the_expiry_is_rejected(protocol, verifiers, caplog):
    async with mailing(protocol, *VERIFIERS[verifiers]()) as (mail, stub):
        short, unseen = token(1), token(1.5)
        await stub(token(60)).send(0, 5)
        await stub(short).send(1)  # this puts the expired token in the cache
        await asyncio.sleep(2)
        await stub(short).send(2)
        await stub(unseen).send(3)
        await asyncio.sleep(4)
        await stub(short).send(4)  # this does not wait
        await asyncio.sleep(1)
        with pytest.raises(rpcfw.RpcError, match="expired"):
            await stub(short).ping()
        assert mail.finished == [0, 1]
    assert count_lost(caplog) == 3


@virtual_time
async def test_removing_a_key_also_rejects_the_calls_that_wait(protocol, tmp_path, caplog):
    path = tmp_path / "key"
    path.write_text(SECRET)
    async with mailing(protocol, JwtTokens(path, **RULES)) as (mail, stub):
        await stub(token(60)).send(0, 5)
        await stub(token(60)).send(1)
        await asyncio.sleep(1)
        path.write_text(f"{OTHER_SECRET}, and another length")
        await asyncio.sleep(5)
        assert mail.finished == [0]
    assert count_lost(caplog) == 1


@virtual_time
async def test_an_authenticator_can_subtract_the_wait(protocol, caplog):
    expires_at, waits = now() + 1, []

    def session(call):
        waits.append(call.waited_s)
        if now() - call.waited_s >= expires_at:
            raise refused("the session has expired")
        return Principal("ada")

    async with mailing(protocol, session) as (mail, stub):
        await stub("a").send(0, 5)
        await stub("a").send(1)
        await asyncio.sleep(2)
        await stub("a").send(2)
        await asyncio.sleep(4)
        assert mail.finished == [0, 1]
    assert waits == pytest.approx([0, 5, 3], abs=0.1)
    assert count_lost(caplog) == 1
