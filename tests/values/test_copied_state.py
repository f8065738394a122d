"""A pool process and a replay keep private attributes, subclasses and validated values, or fail."""

import threading
from typing import Annotated, Any

import httpx
import pydantic
import pytest
from pydantic import BaseModel

import rpcfw
from rpcfw.http import Http
from rpcfw.middleware import IdempotencyCache, MemoryIdempotencyStore, around

KEY = "3f0c1f6e-8a52-4d7b-9c1e-5b2a7d904e61"


class Hit(BaseModel):
    text: str = ""
    _score: int = 0

    def boost(self) -> int:
        return 1

    @pydantic.computed_field
    def score(self) -> int:
        return self._score * self.boost()


class LockedHit(Hit):
    _lock: object = pydantic.PrivateAttr(default_factory=threading.Lock)


class DerivedHit(Hit):
    def model_post_init(self, context):
        self._score = len(self.text)


class Page(BaseModel):
    def is_secret(self) -> bool:
        return False

    @pydantic.computed_field
    def link(self) -> str:
        return "" if self.is_secret() else "/page"


class SecretPage(Page):
    def is_secret(self) -> bool:
        return True


class FieldHit(BaseModel):
    points: int = pydantic.Field(exclude=True)

    @pydantic.computed_field
    def score(self) -> int:
        return self.points


class Price(BaseModel):
    cents: Annotated[int, pydantic.AfterValidator(lambda euros: euros * 100)]


class LockedPrice(Price):
    _lock: object = pydantic.PrivateAttr(default_factory=threading.Lock)


class Reading(BaseModel):
    value: Annotated[float, pydantic.AfterValidator(abs)]
    pin: pydantic.SecretStr


class Length(BaseModel):
    meters: int
    _factor: int = 2

    @pydantic.field_serializer("meters")
    def convert(self, meters):
        return meters * self._factor


def scored(hit):
    hit._score = 7
    return hit


@rpcfw.service
class Pool:
    @rpcfw.in_process
    def hit(self) -> list[Hit]:
        return [scored(Hit())]

    @rpcfw.in_process
    def untyped(self) -> dict[str, Any]:
        return {"hit": scored(Hit())}

    @rpcfw.in_process
    def page(self) -> Page:
        return SecretPage()

    @rpcfw.in_process
    def price(self, price: Price) -> tuple[int, Price]:
        return price.cents, price

    @rpcfw.in_process
    def score(self, hit: Hit) -> int:
        return hit.score

    @rpcfw.in_process
    def describe(self, hit: LockedHit, price: LockedPrice | None = None) -> str:
        return hit.text

    @rpcfw.in_process
    def total(self, page: dict[str, list[LockedHit]]) -> int:
        return sum(hit.score for hit in page["hits"])

    @rpcfw.in_process
    def locked(self, is_scored: bool) -> LockedHit:
        return scored(LockedHit()) if is_scored else LockedHit()


@pytest.mark.slow
async def test_a_pool_process_receives_and_returns_values_unchanged(caplog):
    @around
    async def add_scores(call):
        if call.method.name == "score":
            scored(*call.arguments)
        elif call.method.name == "total":
            scored(call.arguments[0]["hits"][-1])
        yield

    http = Http()
    async with (
        rpcfw.serve(Pool(), protocols=[http], middleware=[add_scores]),
        httpx.AsyncClient(base_url=http.endpoints[0], trust_env=False, timeout=60) as web,
    ):

        async def call(name, **arguments):
            return (await web.post(f"/Pool/{name}", json=arguments)).json()

        assert await call("hit") == [{"text": "", "score": 7}]
        assert await call("untyped") == {"hit": {"text": "", "score": 7}}
        assert await call("page") == {"link": ""}
        assert await call("price", price={"cents": 2}) == [200, {"cents": 200}]
        assert await call("score", hit={}) == 7
        assert await call("describe", hit={"text": "tea"}) == "tea"
        assert (await web.post("/Pool/describe", json={"hit": {}, "price": {"cents": 2}})).status_code == 500
        assert (await web.post("/Pool/total", json={"page": {"hits": [{}, {}]}})).status_code == 500
        assert "a copy changes LockedHit._score" in caplog.text
        assert await call("locked", is_scored=False) == {"text": "", "score": 0}
        assert (await web.post("/Pool/locked", json={"is_scored": True})).status_code == 500


async def replies(declared, result, protocols):
    """Call a method with the same key over each protocol, and return the JSON, the results or the error codes."""

    @rpcfw.service
    class Search:
        async def find(self) -> declared:
            return result

    http, found = Http(), []
    async with (
        rpcfw.serve(
            Search(), protocols=[http], middleware=[IdempotencyCache(store=MemoryIdempotencyStore())]
        ) as server,
        rpcfw.connect(server.endpoint) as client,
        httpx.AsyncClient(base_url=http.endpoints[0], trust_env=False) as web,
    ):
        for protocol in protocols.split():
            if protocol == "json":
                reply = await web.post("/Search/find", headers={"Idempotency-Key": KEY})
                found.append(reply.json() if reply.is_success else reply.status_code)
                continue
            try:
                found.append(await client.stub(Search).with_options(metadata={":key": KEY}).find())
            except rpcfw.RpcError as error:
                found.append(error.code)
    return found


@pytest.mark.parametrize(
    ("declared", "result", "sent", "advice"),
    [
        (Hit, scored(Hit()), {"text": "", "score": 7}, "changes score; store the input"),
        (Page, SecretPage(), {"link": ""}, "changes link; store the input"),
        (Price, Price(cents=2), {"cents": 200}, "changes cents; make the validator"),
    ],
)
async def test_a_replay_fails_instead_of_sending_another_value(declared, result, sent, advice, caplog):
    assert await replies(declared, result, "json json") == [sent, 500]
    assert advice in caplog.text


async def test_a_computed_field_only_affects_replays_in_json():
    assert await replies(Hit, scored(Hit()), "native native json") == [Hit(), Hit(), 500]


async def test_a_serializer_that_reads_a_private_attribute_affects_every_replay():
    length = Length(meters=1)
    length._factor = 3
    assert await replies(Length, length, "native native") == [Length(meters=3), rpcfw.Code.ABORTED]


@pytest.mark.parametrize(
    "result",
    [Hit(), LockedHit(), DerivedHit(text="tea"), FieldHit(points=7), Reading(value="nan", pin="1")],
    ids=lambda result: type(result).__name__,
)
async def test_a_result_that_its_copy_restores_is_replayed(result):
    first, second = await replies(type(result), result, "json json")
    assert isinstance(first, dict)
    assert first == second
