"""Each unusual kind of model field, in each kind of container, on every protocol and in stored copies."""

import enum
import json
import threading
from collections.abc import Callable, Iterable, Iterator
from decimal import Decimal
from typing import Annotated, Any, NamedTuple
from uuid import UUID

import aiohttp
import jsonschema
import pytest
import sqlmodel
from pydantic import (
    Base64Bytes,
    BaseModel,
    BeforeValidator,
    Field,
    HttpUrl,
    PlainSerializer,
    SecretStr,
    create_model,
    field_serializer,
    model_serializer,
)
from typing_extensions import ReadOnly, TypedDict

import rpcfw
from rpcfw._core.codec import MessageError, plan_of
from rpcfw._core.codec.plan import json_encoder
from rpcfw._core.interface import spec_of
from rpcfw._core.method_codec import codec_of
from rpcfw._core.result_checks import checks_of
from rpcfw._core.result_copy import encode_copy
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from tests.protocols.mcp import raw as mcp

# pydantic warns when it writes a default of another type, as it does in FastAPI.
pytestmark = pytest.mark.filterwarnings(
    "ignore:Pydantic serializer warnings", "ignore:.*`ReadOnly` qualifier"
)
NOT_GIVEN = object()


class Part(BaseModel):
    size: int
    note: str = "none"


class Turn(TypedDict):
    role: ReadOnly[str]
    content: str | Iterable[int]


class Stocked(sqlmodel.SQLModel, table=True):
    metadata = sqlmodel.MetaData()
    id: int | None = sqlmodel.Field(None, primary_key=True)


class Listed(Stocked, table=False):
    model_config = {"table": False}


class Kind(NamedTuple):
    """A field, and the inputs to try. A field with a default is also tried without an input."""

    annotation: Any
    default: Any
    inputs: list[Any]
    base: type[BaseModel] = BaseModel


KINDS = {
    "excluded text": Kind(str, Field("", exclude=True), ["hidden", ""]),
    "excluded optional": Kind(int | None, Field(5, exclude=True), [0, None]),
    "excluded models": Kind(list[Part], Field([], exclude=True), [[{"size": 1}], []]),
    "excluded base64": Kind(Base64Bytes, Field(b"", exclude=True), ["aGlkZGVu"]),
    "excluded URL": Kind(HttpUrl | None, Field(None, exclude=True), ["https://example.com/"]),
    "excluded function": Kind(Callable[[], int], Field(int, exclude=True), []),
    "excluded iterable": Kind(Iterable[Part], Field([], exclude=True), [[{"size": 1}]]),
    "None for an int": Kind(int, None, [0, 4]),
    "None for a list": Kind(list[str], None, [[], ["a"]]),
    "None for a model": Kind(Part, None, [{"size": 1}]),
    "None for a union": Kind(str | UUID, None, ["a"]),
    "text for an int": Kind(int, "auto", [0, 4]),
    "list for a dict": Kind(dict[str, int], [], [{}, {"a": 1}]),
    "dict for a model": Kind(Part, {}, [{"size": 1}]),
    "None for a Decimal": Kind(Decimal, None, ["2.50"]),
    "sentinel": Kind(int | None, NOT_GIVEN, [None, 4]),
    "sentinel for a model": Kind(Part, NOT_GIVEN, [{"size": 1}]),
    "extended table": Kind(list[Part], [], [[{"size": 1}]], Listed),
    "iterable": Kind(Iterable[int], ..., [[1, 2], []]),
    "iterable of models": Kind(Iterable[Part] | None, None, [[{"size": 1}]]),
    "nested iterable": Kind(list[Turn], ..., [[{"role": "a", "content": [1]}]]),
    "iterable in an untagged union": Kind(list[str] | Iterable[Turn], ..., [[{"role": "a", "content": [1]}]]),
    "text for an iterable": Kind(str | Iterable[Part], ..., ["text", [{"size": 1}]]),
    "list for an iterable": Kind(list[str] | Iterable[Part], ..., [["a"]]),
    "encoded iterable in a union": Kind(list[str | Iterable[Base64Bytes]], ..., [["", ["YUdrPQ=="]]]),
    "union as key": Kind(dict[int | str, int], ..., [{1: 2, "a": 3, "7": 4, '"b"': 5}]),
    "None as key": Kind(dict[str | None, int], ..., [{None: 1}, {"null": 2}]),
    "None as key of a URL": Kind(
        dict[str | None, HttpUrl], ..., [{None: "http://a/"}, {"None": "http://a/"}]
    ),
    "untagged union as key": Kind(dict[str | UUID, int], ..., [{"a": 3}]),
}
CONTAINERS = ["alone", pytest.param("nested", marks=pytest.mark.long)]


def generate(name, container):
    """Return a model with one kind of field, and its inputs."""
    kind = KINDS[name]
    model = create_model("Inner", __base__=kind.base, name=str, special=(kind.annotation, kind.default))
    inputs = [{"name": "a", "special": each} for each in kind.inputs]
    if kind.default is not ...:
        inputs.append({"name": "a"})
    if kind.base is Listed:  # SQLModel replaces the default of an inherited column
        inputs = [{"id": 1, **each} for each in inputs]
    if container == "alone":
        return model, inputs
    return create_model("Outer", rows=list[model]), [{"rows": [each, each]} for each in inputs]


def contents(value):
    """Return all that a value holds, including excluded fields and the names of the set ones."""
    if isinstance(value, BaseModel):
        fields = {name: contents(vars(value)[name]) for name in type(value).model_fields}
        return type(value), fields, value.model_fields_set
    if isinstance(value, dict):
        return {key: contents(part) for key, part in value.items()}
    return [*map(contents, value)] if isinstance(value, list | Iterator) else value


def without_special(data):
    return {"rows": [*map(without_special, data["rows"])]} if "rows" in data else {"name": data["name"]}


def session():
    yield


def service_of(model):
    @rpcfw.service("kinds.Echo")
    class Echo:
        async def take(self, value: model) -> None:
            self.received = contents(value)

        async def echo(self, value: model) -> model:
            return value

        def commit(self, value: model, session: None = rpcfw.Depends(session)) -> model:
            return value

    return Echo


@pytest.mark.sampled
@pytest.mark.parametrize("container", CONTAINERS)
@pytest.mark.parametrize("scheme", ["tcp", "grpc"])
@pytest.mark.parametrize("name", KINDS)
async def test_binary_protocols(name, scheme, container):
    model, inputs = generate(name, container)
    service = service_of(model)()
    async with (
        rpcfw.serve(service, protocols=[Grpc()]) as server,
        rpcfw.connect(f"{scheme}://127.0.0.1:{server.endpoint.port}") as client,
    ):
        stub = client.stub(type(service))
        for data in inputs:
            value = model(**data)  # it is sent repeatedly, as by a retry
            await stub.take(value)
            assert service.received == contents(model(**data))
            visible = without_special(data) if name.startswith("excluded") else data
            assert contents(await stub.echo(value)) == contents(model(**visible))
            assert contents(await stub.commit(value)) == contents(model(**visible))
            assert contents(value) == contents(model(**data))


@pytest.mark.slow
@pytest.mark.parametrize("container", CONTAINERS)
@pytest.mark.parametrize("name", KINDS)
async def test_json_is_pydantics_and_matches_its_schema(name, container):
    model, inputs = generate(name, container)
    if name.startswith("sentinel"):
        inputs.pop()  # pydantic cannot write the sentinel
    service = service_of(model)()
    async with (
        rpcfw.serve(service, protocols=[Http(), mcp.EveryMethod()]) as server,
        aiohttp.ClientSession(f"http://127.0.0.1:{server.endpoint.port}") as web,
    ):

        async def post(path, body, headers):
            async with web.post(path, data=body, headers=headers) as response:
                return await response.json(content_type=None)

        tools = (await post(*mcp.message("tools/list")))["result"]["tools"]
        schema = next(tool["outputSchema"] for tool in tools if tool["name"].endswith("echo"))
        assert ("special" in str(schema)) != name.startswith("excluded")
        for data in inputs:
            body = json.dumps({"value": data}).encode()
            headers = {"content-type": "application/json"}
            assert await post("/kinds.Echo/take", body, headers) is None
            parsed = json.loads(body)["value"]
            assert service.received == contents(model(**parsed))
            expected = json.loads(model(**parsed).model_dump_json())
            jsonschema.Draft202012Validator(schema).validate(expected)
            for method in ("echo", "commit"):
                assert await post(f"/kinds.Echo/{method}", body, headers) == expected
                answer = await post(*mcp.tool_call(f"kinds.Echo.{method}", body))
                assert answer["result"]["structuredContent"] == expected


@pytest.mark.sampled
@pytest.mark.parametrize("container", ["alone", "nested"])
@pytest.mark.parametrize("name", KINDS)
def test_stored_copy_is_complete(name, container):
    model, inputs = generate(name, container)
    for data in inputs:
        value = model(**data)
        for reveal in (False, True):
            plan = plan_of(model, stored=True, reveal=reveal)
            assert contents(plan.decode_stored(plan.encode(value))) == contents(model(**data))


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("name", ["excluded models", "iterable", "iterable of models"])
def test_dicts_can_be_returned_for_the_model(name):
    model, (data, *_) = generate(name, "alone")
    expected = model(**data).model_dump_json()
    assert json_encoder(model)(data).decode() == expected
    assert json_encoder(list[model])([data, data]).decode() == f"[{expected},{expected}]"
    plan = plan_of(list[model])
    assert [each.model_dump_json() for each in plan.decode(plan.encode([data, data]))] == [expected] * 2


class Account(BaseModel):
    name: str
    password: str = Field("unchanged", exclude=True)


class Wrapped(Account):
    @model_serializer(mode="wrap")
    def write(self, handler):
        return handler(self)


class Team(BaseModel):
    accounts: list[Account]

    @field_serializer("accounts")
    def write(self, accounts):
        return accounts


class Sites(BaseModel):
    accounts: dict[HttpUrl, Account]


class Guarded(Account, arbitrary_types_allowed=True):
    ready: threading.Event = Field(default_factory=threading.Event, exclude=True)


ADA = Account(name="Ada", password="hidden")
HOLDERS = [ADA, Wrapped(**vars(ADA)), Team(accounts=[ADA]), Sites(accounts={"https://example.com": ADA})]


@pytest.mark.parametrize("value", HOLDERS, ids=lambda value: type(value).__name__)
def test_excluded_field_is_stored_but_not_returned(value):
    plan = plan_of(type(value), stored=True)
    assert plan.decode_stored(plan.encode(value)) == value
    assert b"hidden" not in plan_of(type(value)).encode(value)
    assert b"hidden" not in plan_of(dict[str, Any]).encode({"value": value})


@pytest.mark.parametrize("stored", [False, True])
def test_iterable_passes_through_a_wrap_serializer(stored):
    model = create_model("Kit", __base__=Wrapped, parts=Iterable[Part])
    data = {"name": "a", "parts": [{"size": 1}]}
    plan = plan_of(model, stored=stored)
    value = model(**data)
    for _ in range(2):
        assert contents(plan.decode(plan.encode(value))) == contents(model(**data))


def test_storing_fails_if_a_needed_serializer_drops_an_excluded_field():
    class Joined(BaseModel):
        accounts: Annotated[
            list[Account],
            PlainSerializer(lambda accounts: " ".join(each.name for each in accounts)),
            BeforeValidator(lambda text: [{"name": name} for name in text.split()]),
        ]

    with pytest.raises(MessageError, match=r"Account\.password would be lost"):
        plan_of(Joined, stored=True).encode(Joined.model_construct(accounts=[ADA]))


def test_receiver_creates_its_own_excluded_object():
    plan = plan_of(Guarded, reveal=True)
    assert isinstance(plan.decode(plan.encode(Guarded(name="Ada"))).ready, threading.Event)


def test_schema_does_not_reveal_an_excluded_default():
    assert "unchanged" not in str(spec_of(service_of(Guarded)).schema)


@pytest.mark.parametrize("scheme", ["tcp", "grpc"])
async def test_required_excluded_field_is_sent_but_a_client_cannot_read_it(scheme):
    model = create_model("Login", password=(str, Field(exclude=True)))
    service = service_of(model)()
    async with (
        rpcfw.serve(service, protocols=[Grpc()]) as server,
        rpcfw.connect(f"{scheme}://127.0.0.1:{server.endpoint.port}") as client,
    ):
        stub = client.stub(type(service))
        await stub.take(model(password="hidden"))
        assert service.received == contents(model(password="hidden"))
        with pytest.raises(rpcfw.RpcError, match="password"):
            await stub.echo(model(password="hidden"))


def test_bare_base_model_is_rejected():
    with pytest.raises(rpcfw.InterfaceError, match="declare one of its subclasses"):
        service_of(create_model("Holder", content=BaseModel))


def test_iterable_outside_a_model_is_rejected():
    with pytest.raises(rpcfw.InterfaceError, match=r"use list\[\.\.\.\]"):
        service_of(Turn)


@pytest.mark.parametrize("stored", [False, True])
def test_an_untyped_argument_keeps_its_excluded_fields(stored):
    plan = plan_of(dict[str, Any], reveal=True, stored=stored)
    assert plan.decode(plan.encode({"account": ADA}))["account"]["password"] == ADA.password


def test_an_excluded_reference_to_the_parent_passes_the_check_before_a_commit():
    class Folder(BaseModel):
        parent: "Folder | None" = Field(None, exclude=True)
        children: "list[Folder]" = []

    root = Folder()
    root.children.append(Folder(parent=root))
    assert checks_of(list[Folder]).problem_of([root]) is None


@pytest.mark.parametrize("declared", [list[Account], Any])
def test_the_text_of_an_error_does_not_show_an_excluded_field(declared):
    class Locked(rpcfw.ServiceError):
        accounts: declared

    @rpcfw.service
    class Accounts:
        @rpcfw.method(raises=[Locked])
        async def open(self) -> None: ...

    error = Locked([ADA])
    assert ADA.password in str(error)
    assert codec_of(rpcfw.spec_of(Accounts).methods["open"]).errors["Locked"].text(error) == ""


def test_a_copy_that_needs_its_secrets_omits_untyped_excluded_fields():
    class Session(BaseModel):
        token: SecretStr = Field(min_length=12)
        owner: Any

    copy = encode_copy(Session, Session(token="a" * 12, owner=ADA))
    assert b"a" * 12 in copy
    assert ADA.password.encode() not in copy


@pytest.mark.parametrize("base", [BaseModel, Wrapped])
def test_a_list_that_is_assigned_to_an_iterable_is_encoded(base):
    model = create_model("Upload", __base__=base, chunks=str | Iterable[Base64Bytes])
    value = model(name="a", chunks="")
    value.chunks = [b"aGk="]
    plan = plan_of(model)
    assert [*plan.decode(plan.encode(value)).chunks] == [b"aGk="]


@pytest.mark.parametrize("keys", [(None, "None"), (1, "1")])
def test_keys_that_pydantic_would_merge_are_rejected(keys):
    model = create_model("Links", urls=dict[int | str | None, HttpUrl])
    with pytest.raises(MessageError, match="same text"):
        plan_of(model).encode(model(urls=dict.fromkeys(keys, "https://example.com")))


def test_a_serializer_can_replace_an_undeclared_none_key_with_text():
    with_text_keys = PlainSerializer(lambda counts: {str(key): count for key, count in counts.items()})
    model = create_model("Tally", counts=Annotated[dict, with_text_keys])
    plan = plan_of(model)
    assert plan.decode(plan.encode(model(counts={None: 1}))).counts == {"None": 1}


def test_a_mistyped_default_in_an_untagged_union_passes_a_before_validator():
    model = create_model("Note", size=int, text=(str, None))
    plan = plan_of(Annotated[list[model | dict[str, int]], BeforeValidator(lambda data: data)])
    value = [model(size=1), {"size": 1}]
    assert contents(plan.decode(plan.encode(value))) == contents(value)


@pytest.mark.parametrize("key", [enum.IntEnum("Level", "LOW").LOW, 1, 1.5, True])
def test_a_strict_model_with_an_iterable_reads_json_keys(key):
    model = create_model(
        "Tally", __config__={"strict": True}, counts=dict[type(key), int], rest=Iterable[int]
    )
    decode = plan_of(model).json_decoder()
    assert repr(decode(json.dumps({"counts": {key: 2}, "rest": []}).encode()).counts) == repr({key: 2})
    with pytest.raises(MessageError, match="counts"):
        decode(b'{"counts": {"many": 2}, "rest": []}')


@pytest.mark.parametrize("code", [Decimal("1.5"), UUID(int=5), 7])
def test_a_strict_model_with_a_serializer_accepts_each_member_of_a_union(code):
    class Coded(Wrapped, strict=True):
        code: Decimal | UUID | int

    plan = plan_of(Coded)
    assert repr(plan.decode(plan.encode(Coded(name="a", code=code))).code) == repr(code)


@pytest.mark.sampled
@pytest.mark.parametrize("extra", [int, Any])
@pytest.mark.parametrize("method", ["commit", "in_thread", "watched"])
@pytest.mark.parametrize("container", CONTAINERS)
@pytest.mark.parametrize("name", ["iterable", "iterable of models", "encoded iterable in a union"])
async def test_a_cached_result_keeps_its_items_when_it_is_copied(name, container, method, extra):
    base, (data, *_) = generate(name, container)
    model = create_model("Cached", __base__=base, extra=(extra, 0))
    cached = model(**data)

    @rpcfw.service("kinds.Cache")
    class Cache:
        async def commit(self, session: None = rpcfw.Depends(session)) -> model:
            return cached

        def in_thread(self) -> model:
            return cached

        async def watched(self) -> model:
            return cached

    results = []

    def watch(handler):
        async def handle(call):
            results.append(await handler(call))
            return results[-1]

        return handle

    async with (
        rpcfw.serve(Cache(), middleware=[watch] if method == "watched" else []) as server,
        rpcfw.connect(server.endpoint, timeout_s=100) as client,
    ):
        for _ in range(3):
            assert contents(await getattr(client.stub(Cache), method)()) == contents(model(**data))
