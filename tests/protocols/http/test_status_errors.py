"""Starlette's HTTPException and an oversized upload give their own status, and every 401 has a challenge."""

import subprocess
import sys
from collections.abc import AsyncIterator

import fastapi
import pydantic
import pytest
import starlette.exceptions

import rpcfw
from rpcfw import Code, http
from rpcfw.auth import Login, public
from rpcfw.files import write_file
from rpcfw.grpc import Grpc
from rpcfw.middleware import ErrorCodes, Outcome
from rpcfw.middleware.idempotency.outcome import error_to_keep
from tests.protocols.http.raw import serving
from tests.support.one_tenant import one_tenant_cache

HEADERS = {"X-Reason": "sold\r\nout", "Content-Length": "1", "Content-Type": "text/html", "bad name": "x"}


class Expired(rpcfw.ServiceError, http_status=401):
    pass


def deny(status: int) -> None:
    raise fastapi.HTTPException(status, "no tea", HEADERS)


class Order(pydantic.BaseModel):
    status: int

    @pydantic.field_validator("status")
    @classmethod
    def check(cls, status):
        if not status:
            raise ConnectionError("postgres://db.internal")
        deny(status)


@rpcfw.service
class Shop:
    runs = 0

    async def fail(self, status: int) -> None:
        self.runs += 1
        deny(status)

    def fail_in_thread(self, status: int) -> None:
        deny(status)

    @rpcfw.guard(deny)
    async def fail_in_guard(self, status: int) -> None: ...

    async def fail_in_stream(self, status: int) -> AsyncIterator[int]:
        deny(status)
        yield 1

    @http.post("/orders")
    async def place(self, order: Order) -> None: ...

    async def structured(self) -> None:
        raise starlette.exceptions.HTTPException(402, {"owed": [7]})

    async def basic(self) -> None:
        raise fastapi.HTTPException(401, headers={"WWW-Authenticate": "Basic"})

    @rpcfw.method(raises=[Expired])
    async def expired(self) -> None:
        raise Expired

    async def set_status(self) -> None:
        http.set_response(401)


@rpcfw.service
class Pooled:
    @rpcfw.in_process
    def fail(self, status: int) -> None:
        deny(status)


def fastapi_style():
    return http.Http(errors=http.fastapi_errors)


def check_denied(response, status):
    assert (response.status, response.json()) == (status, {"detail": "no tea"})
    assert response.headers["x-reason"] == "sold%0D%0Aout"
    assert response.headers["content-type"] == "application/json"


@pytest.mark.sampled
@pytest.mark.parametrize("method", ["fail", "fail_in_thread", "fail_in_guard", "fail_in_stream"])
@pytest.mark.parametrize("status", [307, 404, 408, 422, 503])
async def test_an_http_exception_gives_its_status_detail_and_headers(method, status, caplog):
    async with serving(Shop(), http=fastapi_style()) as site:
        check_denied(await site.ask(f"/Shop/{method}", {"status": status}), status)
    assert not caplog.records


@pytest.mark.slow
async def test_an_http_exception_leaves_the_process_pool():
    async with serving(Pooled(), http=fastapi_style()) as site:
        check_denied(await site.ask("/Pooled/fail", {"status": 422}), 422)


async def test_a_detail_can_be_any_json_and_some_statuses_have_no_body(caplog):
    async with serving(Shop(), http=fastapi_style()) as site:
        assert (await site.ask("/Shop/structured", {})).json() == {"detail": {"owed": [7]}}
        response = await site.ask("/Shop/fail", {"status": 304})
        assert (response.status, response.body) == (304, b"")
    async with serving(Shop()) as site:
        error = (await site.ask("/Shop/structured", {})).json()
        assert (error["message"], error["details"]) == ("Payment Required", {"detail": {"owed": [7]}})
    assert not caplog.records


async def test_an_invalid_http_exception_is_a_bug(caplog):
    async with serving(Shop()) as site:
        assert (await site.ask("/Shop/fail", {"status": 99})).status == 500
    assert "Shop/fail failed: HTTPException" in caplog.text


@pytest.mark.parametrize("scheme", ["tcp", "grpc"])
async def test_other_protocols_get_the_matching_code(scheme):
    codes = {
        404: Code.NOT_FOUND,
        422: Code.INVALID_ARGUMENT,
        418: Code.FAILED_PRECONDITION,
        507: Code.INTERNAL,
    }
    async with (
        rpcfw.serve(Shop(), protocols=[Grpc()]) as server,
        rpcfw.connect(f"{scheme}://127.0.0.1:{server.endpoint.port}") as client,
    ):
        for status, code in codes.items():
            with pytest.raises(rpcfw.RpcError) as caught:
                await client.stub(Shop).fail(status)
            assert (caught.value.code, caught.value.message) == (code, "no tea")


async def test_a_replay_has_the_same_status_and_headers():
    shop = Shop()
    async with serving(shop, http=fastapi_style(), middleware=[one_tenant_cache()]) as site:
        for _ in range(2):
            check_denied(await site.ask("/Shop/fail", {"status": 422}, {"idempotency-key": "a"}), 422)
    assert shop.runs == 1


def test_a_record_in_redis_keeps_the_status_and_headers():
    method = rpcfw.spec_of(Shop).methods["fail"]
    error = error_to_keep(method, fastapi.HTTPException(422, "no tea", {"X-Reason": "sold"}))
    view = Outcome.decode(method, Outcome(error=error).encode(method)).error._public_view
    assert (view.status, view.headers) == (422, [["x-reason", "sold"]])


async def test_an_authenticator_can_raise_it_for_valid_and_invalid_requests():
    async with serving(Shop(), http=fastapi_style(), middleware=[Login(lambda call: deny(403))]) as site:
        for target, body in ("/Shop/fail", {"status": 404}), ("/Shop/fail", {}), ("/Shop/unknown", {}):
            check_denied(await site.ask(target, body), 403)


async def test_a_public_method_ignores_the_rejection_of_an_authenticator():
    @rpcfw.service
    class Lobby:
        @public
        async def enter(self) -> None: ...

    async with serving(Lobby(), middleware=[Login(lambda call: deny(403))]) as site:
        assert (await site.ask("/Lobby/enter", {})).status == 200


async def test_a_validator_can_raise_it_and_other_exceptions_stay_private(caplog):
    async with serving(Shop(), http=fastapi_style()) as site:
        check_denied(await site.ask("/orders", {"status": 409}), 409)
        check_denied(await site.ask("/Shop/place", {"order": {"status": 409}}), 409)
        assert not caplog.records
        response = await site.ask("/orders", {"status": 0})
    assert response.json()["detail"][0]["msg"] == "the message could not be validated"
    assert "db.internal" in caplog.text


async def test_a_mapping_for_all_exceptions_leaves_it_alone():
    async with serving(
        Shop(), http=fastapi_style(), middleware=[ErrorCodes({Exception: Code.INTERNAL})]
    ) as site:
        check_denied(await site.ask("/Shop/fail", {"status": 404}), 404)


async def test_an_error_hook_finds_the_exception():
    api = http.Http(errors=lambda failure: (400, type(failure.error.__cause__).__name__))
    async with serving(Shop(), http=api) as site:
        assert (await site.ask("/Shop/fail", {"status": 404})).json() == "HTTPException"


@pytest.mark.slow
def test_rpcfw_does_not_import_starlette():
    program = "import sys, rpcfw.http; assert 'starlette' not in sys.modules"
    subprocess.run([sys.executable, "-c", program], check=True)


async def test_an_upload_over_the_limit_of_write_file_gets_413(tmp_path, caplog):
    @rpcfw.service
    class Shelf:
        async def upload(self, content: AsyncIterator[bytes]) -> int:
            return await write_file(tmp_path / "upload", content, max_bytes=3)

    async with serving(Shelf()) as site:
        assert (await site.ask("/Shelf/upload", b"tea")).json() == 3
        response = await site.ask("/Shelf/upload", b"milk")
    assert (response.status, response.json()["code"]) == (413, "RESOURCE_EXHAUSTED")
    assert response.json()["message"] == "the file is larger than the limit of 3 bytes"
    assert not caplog.records


@pytest.mark.parametrize(
    ("target", "body", "headers", "challenge"),
    [
        ("/Shop/fail", {"status": 401}, {}, "Bearer"),
        ("/Shop/basic", {}, {}, "Basic"),
        ("/Shop/expired", {}, {}, "Bearer"),
        ("/Shop/set_status", {}, {}, "Bearer"),
        ("/Shop/structured", {}, {}, "Bearer"),
        ("/Shop/Fail", {"status": 401}, {"connect-protocol-version": "1"}, "Bearer"),
    ],
)
async def test_every_401_has_one_challenge(target, body, headers, challenge):
    api = http.Http(errors=lambda failure: (401, "pay first") if failure.status == 402 else None)
    async with serving(Shop(), protocols=[api, Grpc()]) as site:
        response = await site.ask(target, body, headers)
    assert (response.status, response.headers["www-authenticate"]) == (401, challenge)
