"""`POST /Service/method` rejects a key that is not a parameter. REST routes and models ignore one, as in FastAPI."""

import dataclasses
from collections.abc import AsyncIterator

import jsonschema
import msgspec
import pydantic
import pytest

import rpcfw
from rpcfw import http
from tests.protocols.http.test_ported_routes import WAYS, served


class Reason(pydantic.BaseModel):
    text: str


@dataclasses.dataclass
class Page:
    size: int


@rpcfw.service
class Users:
    def __init__(self):
        self.calls = []

    @http.post("/deletions", body="*")
    async def delete(self, name: str, dry_run: bool = False) -> None:
        self.calls.append((name, dry_run))

    async def purge(self) -> None:
        self.calls.append("purge")

    async def ban(self, reason: Reason) -> None:
        self.calls.append(reason)

    async def expire(self, page: Page) -> None:
        self.calls.append(page)

    async def export(self, name: str) -> AsyncIterator[str]:
        self.calls.append(name)
        yield name


CALLS = {
    "scalars": ("delete", {"name": "ada"}),
    "no parameters": ("purge", {}),
    "model": ("ban", {"reason": {"text": "spam"}}),
    "long model": ("ban", {"reason": {"text": "spam" * 2000}}),
    "large model": ("ban", {"reason": {"text": "spam" * 50_000}}),
    "dataclass": ("expire", {"page": {"size": 1}}),
    "stream": ("export", {"name": "ada"}),
}
FORMATS = {"application/json": msgspec.json.encode, "application/msgpack": msgspec.msgpack.encode}


@pytest.mark.parametrize("media_type", FORMATS)
@pytest.mark.parametrize("way", WAYS)
async def test_a_call_with_an_unknown_key_does_not_run(way, media_type):
    users, encode = Users(), FORMATS[media_type]
    async with served(users, way) as web:
        web.headers["content-type"] = media_type
        for name, arguments in CALLS.values():
            response = await web.post(f"/Users/{name}", content=encode({**arguments, "dryRun": True}))
            assert (response.status_code, users.calls) == (400, [])
            assert response.headers["rpcfw-executed"] == "false"
            assert "dryRun" in response.json()["message"]
            assert (await web.post(f"/Users/{name}", content=encode(arguments))).is_success
            users.calls.pop()


async def test_the_error_lists_the_parameters_and_shortens_the_key():
    async with served(users := Users(), "compiled") as web:
        error = (await web.post("/Users/delete", json={"name": "ada", "dryRun": True})).json()
        assert error["message"] == (
            "Users/delete: invalid arguments (Object contains unknown field `dryRun`); "
            "the parameters are: name, dry_run"
        )
        assert len((await web.post("/Users/purge", json={"x" * 50_000: 1})).content) < 1000
        await web.post("/Users/delete", json={"name": "ada", "dry_run": True})
    assert users.calls == [("ada", True)]


async def test_rest_routes_query_strings_and_models_ignore_unknown_names():
    async with served(users := Users(), "compiled") as web:
        await web.post("/deletions", json={"name": "ada", "livemode": True})
        await web.post("/Users/purge?_=1700000000")
        await web.post("/Users/ban", json={"reason": {"text": "spam", "livemode": True}})
        await web.post("/Users/expire", json={"page": {"size": 1, "livemode": True}})
    assert users.calls == [("ada", False), "purge", Reason(text="spam"), Page(1)]


@pytest.mark.parametrize(("path", "is_allowed"), [("/Users/ban", False), ("/deletions", True)])
def test_the_document_says_whether_other_keys_are_allowed(path, is_allowed):
    document = http.openapi(Users)
    schema = document["paths"][path]["post"]["requestBody"]["content"]["application/json"]["schema"]
    validator = jsonschema.Draft202012Validator({**schema, "components": document["components"]})
    assert validator.is_valid({"name": "ada", "reason": {"text": "spam"}}) == is_allowed
