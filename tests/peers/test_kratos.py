"""Calls in both directions between rpcfw and a Go program that uses Kratos. Its source is in kratos/."""

import asyncio
import contextlib
import dataclasses
import importlib
import json
import subprocess
import sys
import time
from importlib import resources
from pathlib import Path

import httpx
import pytest
from google.api import annotations_pb2

import rpcfw
from rpcfw.auth import JwtTokens, Login, public
from rpcfw.breaker import is_failure
from rpcfw.grpc import Grpc, error_info_of
from rpcfw.health import Health
from rpcfw.http import Http, kratos_errors
from rpcfw.middleware import Propagate
from tests.tools import TOOLS

pytestmark = [pytest.mark.integration, pytest.mark.peers]

PEER = TOOLS / "peers/kratos/peer"
PROTOS = Path(__file__).parent / "kratos/protos"
SECRET = "a secret that only these tests use"
MESSAGE = "100% sure: no Zoë"
METADATA = {"id": "7", "displayName": "Zoë"}
FAIL_ROUTE = "POST /v1/fail"


@dataclasses.dataclass(frozen=True)
class Reason:
    """A value of the enum in users.proto."""

    name: str
    stem: str
    """The name of its generated functions, without `error_` or `is_`."""
    status: int


NOT_FOUND = Reason("USER_NOT_FOUND", "user_not_found", 404)
DEFAULT_STATUS = Reason("STORAGE_FAILED", "storage_failed", 500)
UNAVAILABLE = Reason("READ_ONLY", "read_only", 503)
WITHOUT_GRPC_CODE = Reason("TOO_YOUNG", "too_young", 422)
WITH_GRPC_CODE = [
    NOT_FOUND,
    Reason("GROUP_NOT_FOUND", "group_not_found", 404),
    Reason("BadName", "bad_name", 400),
    Reason("SESSION_EXPIRED", "session_expired", 401),
    Reason("USER_BANNED", "user_banned", 403),
    Reason("NAME_TAKEN", "name_taken", 409),
    Reason("TOO_MANY_USERS", "too_many_users", 429),
    Reason("USER_LEFT", "user_left", 499),
    DEFAULT_STATUS,
    Reason("NO_IMPORT", "no_import", 501),
    UNAVAILABLE,
    Reason("STORAGE_SLOW", "storage_slow", 504),
]
REASONS = [*WITH_GRPC_CODE, WITHOUT_GRPC_CODE]
STEMS = {reason.name: reason.stem for reason in REASONS}


@dataclasses.dataclass(frozen=True)
class Outcome:
    """The result of a call, as a Kratos program sees it."""

    status: int
    reason: str
    message: str
    metadata: dict[str, str] | None
    predicates: list[str] | None
    """The reasons whose predicate holds in Go."""
    reply: dict | None = None


@dataclasses.dataclass(frozen=True)
class Kratos:
    """A running Kratos server, and a way to make calls with Kratos' clients."""

    command: list[Path]
    grpc_address: str
    http_address: str

    async def call(self, address, method, request, **flags):
        """Call a method from Go, and return its `Outcome`. See kratos/client.go for the flags."""
        arguments = [f"-{name.replace('_', '-')}={value}" for name, value in flags.items()]
        command = [*self.command, "call", f"-address={address}", *arguments, method, json.dumps(request)]
        output = await asyncio.to_thread(subprocess.check_output, command, timeout=90)
        return Outcome(**json.loads(output))


@pytest.fixture(scope="module")
def kratos(tmp_path_factory):
    """The Go program. Its server runs until the last test has finished."""
    if not PEER.exists():
        pytest.fail(f"{PEER} is missing; run `make test-peers`, which builds it")
    descriptors = tmp_path_factory.mktemp("descriptors") / "users.binpb"
    includes = [PROTOS, Path(annotations_pb2.__file__).parents[2], resources.files("grpc_tools") / "_proto"]
    protoc = [sys.executable, "-m", "grpc_tools.protoc", *(f"-I{folder}" for folder in includes)]
    subprocess.run([*protoc, "--include_imports", f"-o{descriptors}", "users.proto"], check=True)
    command = [PEER, descriptors]
    # Leaving the block closes the server's input, which stops it.
    with subprocess.Popen(
        [*command, "serve"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as server:
        addresses = server.stdout.readline().split()
        assert addresses, "the Kratos server did not start"
        yield Kratos(command, *addresses)


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    """The module that `rpcfw gen --from-proto` generates from users.proto."""
    folder = tmp_path_factory.mktemp("generated")
    generate = [sys.executable, "-m", "rpcfw", "gen", "--from-proto", PROTOS / "users.proto"]
    subprocess.run([*generate, "-I", PROTOS, "-o", folder / "kratos_api"], check=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        return importlib.import_module("kratos_api.users")


@pytest.fixture(scope="module")
def users(api):
    """An implementation of the service in Python."""

    class Users(api.Users):
        async def fail(self, request: api.Failure) -> api.Nothing:
            create_error = getattr(api, f"error_{STEMS[request.reason]}")
            raise create_error(request.message, request.metadata)

        async def echo(self, request: api.User) -> api.User:
            return request

        async def inspect(self, request: api.Nothing) -> api.CallInfo:
            return api.CallInfo(caller=rpcfw.current_call().principal.name)

    return Users()


@pytest.fixture
async def relay(api, kratos):
    """The address of an rpcfw server that forwards its calls to the Kratos server."""

    class Relay(api.Users):
        async def fail(self, request: api.Failure) -> api.Nothing:
            return await backend.fail(request)

        async def echo(self, request: api.User) -> api.User:
            return await backend.echo(request)

        async def inspect(self, request: api.Nothing) -> api.CallInfo:
            return await backend.inspect(request)

    middleware = [Propagate("x-md-global-*")]
    # Without a timeout of its own, the client can only send a deadline that it has inherited.
    async with rpcfw.connect(
        f"grpc://{kratos.grpc_address}", middleware=middleware, timeout_s=None
    ) as client:
        backend = client.stub(api.Users)
        async with serving(Relay()) as address:
            yield address


@contextlib.asynccontextmanager
async def serving(service, *, http=None, middleware=()):
    """Serve gRPC and HTTP on one port, and yield its address."""
    protocols = [Grpc(), http or Http(proto_json=True, errors=kratos_errors)]
    async with rpcfw.serve(
        service, listen="tcp://127.0.0.1:0", protocols=protocols, middleware=middleware
    ) as server:
        yield server.endpoint.address.removeprefix("tcp://")


def for_each(reasons):
    return pytest.mark.parametrize("reason", reasons, ids=lambda reason: reason.name)


def request_for(reason):
    """Return the request that makes `Fail` raise an error."""
    return {"reason": reason.name, "message": MESSAGE, "metadata": METADATA}


def outcome_of(reason):
    """Return the outcome of an error that reaches Go unchanged."""
    return Outcome(reason.status, reason.name, MESSAGE, METADATA, predicates=[reason.name])


async def error_from_kratos(api, kratos, reason):
    async with rpcfw.connect(f"grpc://{kratos.grpc_address}") as client:
        with pytest.raises(rpcfw.RpcError) as caught:
            await client.stub(api.Users).fail(api.Failure(**request_for(reason)))
    return caught.value


# Errors


@for_each(REASONS)
async def test_an_error_from_kratos_satisfies_only_its_python_predicate(api, kratos, reason):
    error = await error_from_kratos(api, kratos, reason)
    assert [stem for stem in STEMS.values() if getattr(api, f"is_{stem}")(error)] == [reason.stem]
    assert error.message.startswith(MESSAGE)  # after UNAVAILABLE, the client adds why it did not retry
    assert error_info_of(error).reason == reason.name
    assert dict(error_info_of(error).metadata) == METADATA


@for_each(WITH_GRPC_CODE)
async def test_an_error_from_rpcfw_satisfies_only_its_go_predicate_over_grpc(kratos, users, reason):
    async with serving(users) as address:
        assert await kratos.call(address, "Fail", request_for(reason)) == outcome_of(reason)


@for_each(REASONS)
async def test_an_error_from_rpcfw_satisfies_only_its_go_predicate_over_http(kratos, users, reason):
    async with serving(users) as address:
        assert await kratos.call(address, "Fail", request_for(reason), route=FAIL_ROUTE) == outcome_of(reason)


async def test_a_status_without_a_grpc_code_fails_the_go_predicate_with_either_server(kratos, users):
    async with serving(users) as address:
        from_rpcfw = await kratos.call(address, "Fail", request_for(WITHOUT_GRPC_CODE))
    from_kratos = await kratos.call(kratos.grpc_address, "Fail", request_for(WITHOUT_GRPC_CODE))
    for outcome in (from_rpcfw, from_kratos):
        assert outcome.reason == WITHOUT_GRPC_CODE.name
        assert outcome.predicates == []


@for_each([NOT_FOUND, DEFAULT_STATUS, WITHOUT_GRPC_CODE])
async def test_both_servers_send_the_same_error_over_http(kratos, users, reason):
    async with serving(users) as address, httpx.AsyncClient(trust_env=False) as client:
        from_rpcfw = await client.post(f"http://{address}/v1/fail", json=request_for(reason))
        from_kratos = await client.post(f"http://{kratos.http_address}/v1/fail", json=request_for(reason))
    assert from_rpcfw.status_code == from_kratos.status_code == reason.status
    assert from_rpcfw.json() == from_kratos.json()


async def test_the_http_client_loses_the_reason_without_kratos_errors(kratos, users):
    async with serving(users, http=Http(proto_json=True)) as address:
        outcome = await kratos.call(address, "Fail", request_for(NOT_FOUND), route=FAIL_ROUTE)
    assert (outcome.status, outcome.reason, outcome.predicates) == (404, "", [])


async def test_the_default_status_counts_as_a_failure_of_the_server(api, kratos):
    assert is_failure(await error_from_kratos(api, kratos, DEFAULT_STATUS))
    assert not is_failure(await error_from_kratos(api, kratos, NOT_FOUND))


# Messages


async def test_rpcfw_receives_a_reply_from_kratos(api, kratos):
    user = api.User(id=2**60, display_name="Zoë")
    async with rpcfw.connect(f"grpc://{kratos.grpc_address}") as client:
        assert await client.stub(api.Users).echo(user) == user


@pytest.mark.parametrize("route", ["", "POST /v1/users", "GET /v1/users/{id}"], ids=["grpc", "body", "query"])
async def test_kratos_receives_a_reply_from_rpcfw(kratos, users, route):
    user = {"id": str(2**60), "displayName": "Zoë"}
    async with serving(users) as address:
        outcome = await kratos.call(address, "Echo", user, route=route)
    assert outcome.reply == user


async def test_the_http_client_requires_proto_json(kratos, users):
    async with serving(users, http=Http(errors=kratos_errors)) as address:
        outcome = await kratos.call(address, "Echo", {"id": "7"}, route="POST /v1/users")
    assert outcome.status == 400


async def test_a_field_mask_in_a_query_arrives_in_camel_case(api, kratos, users):
    paths = []

    class Users(type(users)):
        async def echo(self, request: api.User) -> api.User:
            paths.extend(request.read_mask.paths)
            return api.User()

    user = {"id": "7", "readMask": "displayName"}  # the JSON form of the path display_name
    async with serving(Users()) as address:
        await kratos.call(address, "Echo", user)
        await kratos.call(address, "Echo", user, route="GET /v1/users/{id}")
    assert paths == ["display_name", "displayName"]


@pytest.mark.parametrize(
    ("content_type", "status"), [("application/proto", 501), ("application/x-www-form-urlencoded", 400)]
)
async def test_other_encodings_of_the_http_client_are_rejected(kratos, users, content_type, status):
    async with serving(users) as address:
        outcome = await kratos.call(
            address, "Echo", {"id": "7"}, route="POST /v1/users", content_type=content_type
        )
    assert outcome.status == status


# A chain from Kratos through rpcfw to Kratos


@pytest.mark.parametrize("route", ["", "POST /v1/inspect"], ids=["grpc", "http"])
async def test_a_chain_forwards_only_global_metadata(kratos, relay, route):
    sent = json.dumps({"x-md-global-user": ["7"], "x-md-global-color": ["blue"], "x-md-local-hop": ["1"]})
    direct = await kratos.call(kratos.grpc_address, "Inspect", {}, metadata=sent)
    relayed = await kratos.call(relay, "Inspect", {}, metadata=sent, route=route)
    assert "x-md-local-hop" in direct.reply["metadata"]
    assert relayed.reply["metadata"] == {"x-md-global-user": "7", "x-md-global-color": "blue"}


async def test_a_chain_forwards_the_deadline(kratos, relay):
    outcome = await kratos.call(relay, "Inspect", {}, timeout="20s")
    assert 0 < outcome.reply.get("remainingS", 0) <= 20


async def test_the_http_client_sends_no_deadline(kratos, relay):
    outcome = await kratos.call(relay, "Inspect", {}, timeout="20s", route="POST /v1/inspect")
    assert outcome.reply == {}


@pytest.mark.parametrize("route", ["", FAIL_ROUTE], ids=["grpc", "http"])
async def test_a_chain_returns_the_error_of_its_last_server(kratos, relay, route):
    assert await kratos.call(relay, "Fail", request_for(NOT_FOUND), route=route) == outcome_of(NOT_FOUND)


async def test_a_chain_reports_an_unavailable_last_server_as_an_unknown_outcome(kratos, relay):
    outcome = await kratos.call(relay, "Fail", request_for(UNAVAILABLE))
    assert (outcome.status, outcome.reason, outcome.predicates) == (500, UNAVAILABLE.name, [])


# Authentication


def login(rules):
    return Login(JwtTokens(SECRET, algorithms=["HS256"], issuer=None, audience=None), rules=rules)


def valid_claims():
    return {"sub": "orders", "exp": int(time.time()) + 3600}


@pytest.mark.parametrize("route", ["", "POST /v1/inspect"], ids=["grpc", "http"])
async def test_login_accepts_a_token_from_kratos(kratos, users, route):
    claims = json.dumps(valid_claims())
    async with serving(users, middleware=[login({Health: public})]) as address:
        outcome = await kratos.call(address, "Inspect", {}, route=route, secret=SECRET, claims=claims)
    assert outcome.reply == {"caller": "orders"}


async def test_the_grpc_client_cannot_call_unless_health_is_public(kratos, users):
    claims = json.dumps(valid_claims())
    async with serving(users, middleware=[login({})]) as address:
        outcome = await kratos.call(address, "Inspect", {}, secret=SECRET, claims=claims)
    assert outcome.status == 503
    assert "health check RPC error" in outcome.message


@pytest.mark.parametrize("secret", ["", SECRET], ids=["no token", "default token"])
async def test_login_rejects_a_client_without_claims(kratos, users, secret):
    async with serving(users, middleware=[login({Health: public})]) as address:
        outcome = await kratos.call(address, "Inspect", {}, secret=secret)
    assert outcome.status == 401


@pytest.mark.parametrize("missing", ["exp", "sub"])
async def test_login_rejects_a_token_without_a_required_claim(kratos, users, missing):
    claims = valid_claims()
    del claims[missing]
    async with serving(users, middleware=[login({Health: public})]) as address:
        outcome = await kratos.call(address, "Inspect", {}, secret=SECRET, claims=json.dumps(claims))
    assert outcome.status == 401
    assert repr(missing) in outcome.message
