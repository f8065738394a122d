"""The client's side: tokens from functions and files, renewed in time, once for all calls."""

import asyncio
import errno
import json
import logging
import math
from base64 import urlsafe_b64encode
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

import rpcfw
from rpcfw.auth import BearerToken, Login, Token, bearer_token, refused
from rpcfw.auth.followed_file import FollowedText
from tests.auth.shop import ADA, BOB, Orders, served, static_login
from tests.support.virtual_time import virtual_time

METHOD = rpcfw.spec_of(Orders).methods["get"]
START = 1_800_000_000.0


class Server:
    """The end of a client's stack: notes the token of each call, and refuses some."""

    def __init__(self, *wrong: str) -> None:
        self.seen: list[str | None] = []
        self.wrong = set(wrong)

    async def __call__(self, call: rpcfw.Call) -> str | None:
        token = bearer_token(call)
        self.seen.append(token)
        if token in self.wrong:
            raise refused("no")
        return token


class Issuer:
    """Gives the tokens 1, 2, 3 ... when it is told to, each for ten minutes."""

    def __init__(self) -> None:
        self.count = 0
        self.fails = 0
        self.open = asyncio.Event()
        self.open.set()

    async def __call__(self) -> Token:
        self.count += 1
        await self.open.wait()
        if self.fails:
            self.fails -= 1
            raise ConnectionError("password=hunter2")
        return Token(str(self.count), expires_in_s=600)


def dated(ahead_s: float = 0) -> None:
    """Give the loop a date that goes with its virtual time."""
    loop: Any = asyncio.get_running_loop()
    began = loop.time()
    loop.wall_clock = lambda: START + ahead_s + loop.time() - began


def call(**options: Any) -> rpcfw.Call:
    return rpcfw.Call(METHOD, (), **options)


@virtual_time
async def test_one_refresh_serves_all_calls_that_wait():
    dated()
    issuer, server = Issuer(), Server()
    issuer.open.clear()
    send = BearerToken(issuer)(server)
    calls = [asyncio.ensure_future(send(call())) for _ in range(100)]
    await asyncio.sleep(1)
    issuer.open.set()
    assert set(await asyncio.gather(*calls)) == {"1"}
    assert issuer.count == 1


@virtual_time
async def test_a_token_is_renewed_before_it_expires_while_calls_use_the_old_one():
    dated()
    issuer, server = Issuer(), Server()
    send = BearerToken(issuer)(server)
    assert await send(call()) == "1"
    await asyncio.sleep(530)
    assert await send(call()) == "1"
    await asyncio.sleep(15)
    issuer.open.clear()
    assert [await send(call()) for _ in range(3)] == ["1", "1", "1"]
    issuer.open.set()
    await asyncio.sleep(1)
    assert (await send(call()), issuer.count) == ("2", 2)


@virtual_time
async def test_a_failed_refresh_is_retried_and_then_reported_without_its_text(
    caplog: pytest.LogCaptureFixture,
):
    dated()
    issuer, server = Issuer(), Server()
    send = BearerToken(issuer)(server)
    issuer.fails = 2
    assert await send(call()) == "3"
    await asyncio.sleep(601)
    issuer.fails = 3
    caplog.set_level(logging.INFO)
    with pytest.raises(rpcfw.RpcError, match="after 3 attempts: ConnectionError") as caught:
        await send(call())
    assert "attempt 3 of 3 failed: ConnectionError" in caplog.text
    assert (caught.value.code, caught.value.executed) == (rpcfw.Code.UNAVAILABLE, False)
    assert "hunter2" not in str(caught.value) + caplog.text
    assert await send(call()) == "7"


@virtual_time
async def test_a_call_waits_for_its_token_no_longer_than_its_deadline_and_the_fetch_continues():
    dated()
    issuer, server = Issuer(), Server()
    issuer.open.clear()
    send = BearerToken(issuer)(server)
    deadline = asyncio.get_running_loop().time() + 2
    with pytest.raises(rpcfw.RpcError, match="the deadline expired while fetching") as caught:
        await send(call(deadline=deadline))
    assert (caught.value.code, caught.value.executed) == (rpcfw.Code.DEADLINE_EXCEEDED, False)
    assert server.seen == []
    await asyncio.sleep(1)
    issuer.open.set()
    assert (await send(call()), issuer.count) == ("1", 1)


@pytest.mark.parametrize(
    ("ahead_s", "claims", "expires_in_s"),
    [(7200, {"iat": START}, math.inf), (7200, {}, 600), (-7200, {"iat": START}, math.inf), (0, {}, "600")],
)
@virtual_time
async def test_a_token_is_used_for_its_lifetime_even_if_the_clock_is_wrong(
    ahead_s: float, claims: dict[str, float], expires_in_s: Any
):
    dated(ahead_s)
    payload = urlsafe_b64encode(json.dumps({**claims, "exp": START + 600}).encode()).decode()
    fetched = []

    async def fetch() -> Token:
        fetched.append(1)
        return Token(f"e30.{payload}.{len(fetched)}", expires_in_s)

    send = BearerToken(fetch)(Server())
    first = await send(call())
    await asyncio.sleep(500)
    assert await send(call()) == first
    await asyncio.sleep(101)
    assert await send(call()) != first


@pytest.mark.parametrize(
    ("result", "explanation"),
    [
        ({"access_token": "hunter2"}, "must return str or rpcfw.auth.Token, got dict"),
        ("hunter2\nmore", "single, non-empty line of text"),
        (Token("hunter2", 0), "expires_in_s must be a positive number"),
        (ConnectionRefusedError(errno.ECONNREFUSED, "hunter2"), "ConnectionRefusedError: Connection refused"),
        (rpcfw.RpcError(rpcfw.Code.PERMISSION_DENIED, "hunter2"), "RpcError: PERMISSION_DENIED"),
        (ValueError("hunter2"), "ValueError: its message is logged to 'rpcfw.auth' at DEBUG level"),
    ],
)
@virtual_time
async def test_a_failed_fetch_is_explained_without_credentials(result: Any, explanation: str):
    async def fetch() -> Any:
        if isinstance(result, Exception):
            raise result
        return result

    with pytest.raises(rpcfw.RpcError, match=explanation) as caught:
        await BearerToken(fetch)(Server())(call())
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-32"])
async def test_a_token_file_is_read_in_any_unicode_encoding(tmp_path: Path, encoding: str):
    (tmp_path / "token").write_text(f"{ADA}\r\n", encoding)
    assert await BearerToken(tmp_path / "token")(Server())(call()) == ADA


@virtual_time
async def test_a_rejected_token_is_replaced_and_the_call_is_retried_a_limited_number_of_times():
    dated()
    issuer, server = Issuer(), Server("1")
    send = BearerToken(issuer)(server)
    assert await send(call()) == "2"
    server.wrong |= {"2", "3"}
    for _ in range(5):
        with pytest.raises(rpcfw.RpcError):
            await send(call())
    assert issuer.count == 2
    await asyncio.sleep(11)
    with pytest.raises(rpcfw.RpcError):
        await send(call())
    assert server.seen[-2:] == ["2", "3"]


@virtual_time
async def test_concurrent_calls_with_a_rejected_token_are_all_retried_with_the_next_one():
    dated()
    issuer, server = Issuer(), Server("1")
    send = BearerToken(issuer)(server)
    assert await asyncio.gather(*(send(rpcfw.Call(METHOD, ())) for _ in range(5))) == ["2"] * 5
    assert issuer.count == 2


class UnsureServer(Server):
    """Rejects tokens as a grpcio server does, which does not say whether the method has run."""

    async def __call__(self, call: rpcfw.Call) -> Any:
        try:
            return await super().__call__(call)
        except rpcfw.RpcError:
            error = rpcfw.RpcError(rpcfw.Code.UNAUTHENTICATED, "revoked", executed=None)
        if not call.method.kind.streams_out:
            raise error

        async def items() -> AsyncIterator[str]:
            yield "first"
            raise error

        return items()


async def fail_once(send: Callable[[rpcfw.Call], Any], method: str) -> None:
    async def run() -> None:
        async for _ in await send(rpcfw.Call(rpcfw.spec_of(Orders).methods[method], ())):
            pass

    with pytest.raises(rpcfw.RpcError, match="revoked"):
        await run()


@pytest.mark.parametrize("method", ["get", "watch"])
@virtual_time
async def test_a_call_that_may_have_run_is_not_retried_but_its_token_is_replaced(method: str):
    dated()
    issuer, server = Issuer(), UnsureServer("1", "2")
    send = BearerToken(issuer)(server)
    for _ in range(3):
        await fail_once(send, method)
        await asyncio.sleep(1)
    assert server.seen == ["1", "2", "2"]
    await asyncio.sleep(11)
    await fail_once(send, method)
    await asyncio.sleep(1)
    assert await asyncio.gather(send(call()), send(call())) == ["3", "3"]


@pytest.mark.parametrize("method", ["get", "watch"])
@virtual_time
async def test_a_rejected_token_stays_in_use_if_no_other_can_be_fetched(
    method: str, caplog: pytest.LogCaptureFixture
):
    dated()
    issuer, server = Issuer(), UnsureServer("1")
    send = BearerToken(issuer)(server)
    await fail_once(send, method)
    server.wrong.clear()  # the method raised the error for a reason of its own
    issuer.fails = 100
    began = asyncio.get_running_loop().time()
    assert await send(call()) == "1"
    assert asyncio.get_running_loop().time() == began  # in virtual time, so the call has not waited
    await asyncio.sleep(60)
    assert await send(call()) == "1"
    assert caplog.text.count("could not be fetched") == 3


async def test_a_token_file_is_read_again_after_a_call_that_may_have_run(tmp_path: Path):
    path, server = tmp_path / "token", UnsureServer()
    path.write_text("old\n")
    send = BearerToken(path)(server)
    assert [await send(call()) for _ in range(2)] == ["old", "old"]
    path.write_text("renewed\n")
    server.wrong.add("old")
    await fail_once(send, "get")
    assert await send(call()) == "renewed"


async def test_a_rejected_stream_makes_the_next_stream_use_a_new_token():
    issued = iter(["token-that-was-revoked", ADA])
    async with served(static_login(), lambda: next(issued)) as stub:
        with pytest.raises(rpcfw.RpcError, match="invalid credentials"):
            await anext(stub.watch(1))
        assert [name async for name in stub.watch(2)] == ["ada", "ada"]


@virtual_time
async def test_a_function_may_get_its_token_by_the_client_that_needs_it():
    dated()
    server = Server()
    sends: list[Callable[[rpcfw.Call], Any]] = []

    async def log_in() -> str:
        assert await sends[0](call()) is None  # without a token, as it has none yet
        return "mine"

    sends.append(BearerToken(log_in)(server))
    assert await sends[0](call()) == "mine"


@virtual_time
async def test_the_lifetime_of_a_jwt_comes_from_its_expiry_claim():
    dated()
    made = []

    async def fetch() -> str:
        made.append(1)
        claims = json.dumps({"exp": START + 100 * len(made)}).encode()
        return f"e30.{urlsafe_b64encode(claims).decode().rstrip('=')}.e30"

    send = BearerToken(fetch)(Server())
    first = await send(call())
    await asyncio.sleep(101)
    assert await send(call()) != first


async def test_a_call_keeps_an_authorization_of_its_own_and_other_metadata():
    send = BearerToken(ADA)(Server())
    assert await send(call().with_metadata({"authorization": f"Bearer {BOB}"})) == BOB
    assert await send(call().with_metadata({"trace": "7"})) == ADA


async def test_a_token_in_a_file_is_read_again_when_a_server_rejects_the_old_one(tmp_path: Path):
    path, server = tmp_path / "token", Server()
    path.write_text("old\n")
    send = BearerToken(path)(server)
    assert [await send(call()) for _ in range(2)] == ["old", "old"]  # it is looked at once a second
    path.write_text("renewed\n")
    server.wrong.add("old")
    assert await send(call()) == "renewed"
    assert server.seen == ["old", "old", "old", "renewed"]


async def test_a_missing_token_file_is_reported(tmp_path: Path):
    with pytest.raises(
        rpcfw.RpcError, match=r"no bearer token is available: cannot read .*none: No such file"
    ):
        await BearerToken(tmp_path / "none")(Server())(call())


@pytest.mark.parametrize("token", ["", "two\nlines"])
def test_an_invalid_token_is_rejected_without_being_shown(token: str):
    with pytest.raises(ValueError, match="single, non-empty line of text") as caught:
        BearerToken(token)
    assert "lines" not in str(caught.value)


async def test_a_plain_function_runs_in_a_thread_for_a_blocking_client_too():
    def fetch() -> str:
        with pytest.raises(RuntimeError):
            asyncio.get_running_loop()
        return BOB

    async with served(static_login(), fetch) as bob:
        assert await bob.get() == "bob"
    async with rpcfw.serve(Orders(), middleware=[static_login()]) as server:

        def work() -> str:
            with rpcfw.blocking.connect(server.endpoint, middleware=[BearerToken(fetch)]) as client:
                name: str = client.stub(Orders).get()
                return name

        assert await asyncio.to_thread(work) == "bob"


async def test_login_is_rejected_as_client_middleware(caplog: pytest.LogCaptureFixture):
    caplog.set_level(logging.ERROR)
    with pytest.raises(rpcfw.RpcError, match=r"to authenticate a client, use middleware=\[BearerToken"):
        await Login(lambda call: None)(Server())(call())


def test_a_followed_file_is_read_before_an_event_loop_runs(tmp_path: Path):
    (tmp_path / "token").write_text(ADA)
    assert FollowedText(tmp_path / "token", bytes.decode)() == ADA
