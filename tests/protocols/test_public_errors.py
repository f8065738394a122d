"""Only rpcfw's own clients and the log get advice about rpcfw's options, or the internal cause of an error."""

import dataclasses
import logging

import httpx
import pytest

import rpcfw
from rpcfw import http
from rpcfw._core.codec.limits.bounds import LIMITS
from rpcfw.auth import BearerToken, Login, StaticTokens
from rpcfw.grpc import Grpc
from rpcfw.mcp import Mcp, tool
from rpcfw.middleware import ErrorCodes
from tests.protocols.mcp import raw as mcp
from tests.support.one_tenant import one_tenant_cache

TOKEN = {"authorization": "Bearer secret"}
Wide = dataclasses.make_dataclass("Wide", [(f"field{n}", int, 0) for n in range(600)])


@rpcfw.service
class Api:
    @tool
    async def crash(self) -> None:
        raise ZeroDivisionError

    @tool
    async def misfit(self) -> list[int]:
        return None

    @tool
    async def mapped(self) -> None:
        raise KeyError

    @tool
    async def own(self) -> None:
        raise rpcfw.RpcError(rpcfw.Code.INTERNAL, "the kettle is broken")

    @tool
    async def count(self, rows: list[Wide]) -> int:
        return len(rows)


def serve(**options):
    middleware = [
        Login(StaticTokens({"secret": rpcfw.Principal("ada")})),
        one_tenant_cache(),
        ErrorCodes({KeyError: rpcfw.Code.NOT_FOUND}),
    ]
    return rpcfw.serve(Api(), middleware=middleware, protocols=[http.Http(), Grpc(), Mcp()], **options)


async def public_text(server, protocol, name, arguments=None, headers=TOKEN):
    """Return the whole response that a caller without rpcfw receives."""
    async with httpx.AsyncClient(
        base_url=f"http://127.0.0.1:{server.endpoint.port}", headers=headers, verify=False
    ) as web:
        if protocol == "mcp":
            path, body, own = mcp.tool_call(name, arguments or {})
            return (await web.post(path, content=body, headers=own)).text
        if protocol == "connect":
            own = {"connect-protocol-version": "1"}
            return (await web.post(f"/Api/{name.title()}", json=arguments or {}, headers=own)).text
        return (await web.post(f"/Api/{name}", json=arguments or {})).text


CASES = [
    ("crash", "ZeroDivisionError", "internal server error"),
    ("misfit", "statement missing", "internal server error"),
    ("mapped", "KeyError", "not found"),
]
PUBLIC = pytest.mark.parametrize("protocol", ["http", "connect", "mcp"])


@pytest.mark.sampled
@PUBLIC
@pytest.mark.parametrize(("name", "cause", "shown"), CASES)
async def test_the_public_gets_no_internal_cause(protocol, name, cause, shown, caplog):
    caplog.set_level(logging.DEBUG, "rpcfw")
    async with serve() as server:
        text = await public_text(server, protocol, name)
    assert shown in text
    assert cause not in text
    assert cause in caplog.text


@pytest.mark.parametrize(
    ("name", "cause", "shown"), [*CASES[:2], ("own", "BearerToken", "the credentials are missing or invalid")]
)
async def test_an_error_from_another_service_has_no_advice_or_internal_cause(name, cause, shown, caplog):
    caplog.set_level(logging.INFO, "rpcfw")
    middleware = [] if cause == "BearerToken" else [BearerToken("secret")]
    async with serve() as back, rpcfw.connect(back.endpoint, middleware=middleware) as client:

        @rpcfw.service("Api")
        class Front:
            async def forward(self) -> None:
                await getattr(client.stub(Api), name)()

        async with rpcfw.serve(Front(), protocols=[Grpc()]) as front:
            text = await public_text(front, "connect", "forward", headers={"user-agent": "rpcfw"})
    assert shown in text
    assert cause not in text
    assert cause in caplog.text


async def test_a_replay_has_no_internal_cause_either(caplog):
    async with serve() as server:
        for _ in range(2):
            text = await public_text(server, "connect", "crash", headers={**TOKEN, "idempotency-key": "a"})
            assert "internal server error" in text
    assert "ZeroDivisionError" in caplog.text


@pytest.mark.parametrize("scheme", ["tcp", "grpc"])
async def test_rpcfws_clients_get_the_advice_and_the_cause(scheme, caplog):
    async with serve() as server:
        url = f"{scheme}://127.0.0.1:{server.endpoint.port}"
        async with rpcfw.connect(url) as client:
            with pytest.raises(rpcfw.RpcError, match=r"BearerToken.*--token-file"):
                await client.stub(Api).own()
        async with rpcfw.connect(url, middleware=[BearerToken("secret")]) as client:
            with pytest.raises(rpcfw.RpcError, match="failed with ZeroDivisionError"):
                await client.stub(Api).crash()
    assert "ZeroDivisionError" in caplog.text


@PUBLIC
async def test_an_anonymous_caller_is_only_told_which_header_to_send(protocol):
    async with serve() as server:
        text = await public_text(server, protocol, "own", headers={})
    assert "Authorization: Bearer TOKEN" in text
    assert "BearerToken" not in text
    assert "--token-file" not in text


@PUBLIC
async def test_the_application_s_own_message_is_sent(protocol):
    async with serve() as server:
        assert "the kettle is broken" in await public_text(server, protocol, "own")


@PUBLIC
async def test_the_advice_about_a_limit_goes_to_the_log(protocol, caplog, monkeypatch):
    caplog.set_level(logging.INFO, "rpcfw")
    monkeypatch.setattr(LIMITS, "max_decoded_bytes", 64 << 20)
    async with serve() as server:
        text = await public_text(server, protocol, "count", {"rows": [{}] * 30_000})
    assert "too much memory" in text
    assert "set_message_limits" not in text
    assert "set_message_limits" in caplog.text


async def test_the_advice_about_a_host_goes_to_the_log(caplog):
    caplog.set_level(logging.INFO, "rpcfw")
    async with serve() as server:
        text = await public_text(server, "http", "own", headers={"host": "shop.example"})
    assert "the host 'shop.example' is not allowed\"" in text
    assert "add it to Http(allowed_hosts=[...]) or pass --allowed-host" in caplog.text


async def test_dev_mode_sends_the_cause_to_everyone(caplog):
    async with serve(dev=True) as server:
        assert "statement missing" in await public_text(server, "http", "misfit")
    assert "statement missing" in caplog.text


async def test_fastapi_errors_has_the_detail_of_fastapi_for_an_anonymous_caller():
    login = Login(StaticTokens({"secret": rpcfw.Principal("ada")}))
    async with rpcfw.serve(
        Api(), middleware=[login], protocols=[http.Http(errors=http.fastapi_errors)]
    ) as server:
        assert await public_text(server, "http", "own", headers={}) == '{"detail":"Not authenticated"}'
