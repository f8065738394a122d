"""Unset fields of pydantic models in gRPC requests."""

import uuid
from typing import Any, Literal

import pydantic

import rpcfw
from rpcfw.grpc import Grpc


class Cat(pydantic.BaseModel):
    kind: Literal["cat"] = "cat"


class Dog(pydantic.BaseModel):
    kind: Literal["dog"] = "dog"


class Change(pydantic.BaseModel):
    title: str = "Untitled"
    tags: list[str] = []
    author: str | None = None
    id: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4)


@rpcfw.service
class Documents:
    async def update(
        self, change: Change, pet: Cat | Dog, other: Any
    ) -> tuple[list[str], uuid.UUID, str, Any]:
        return sorted(change.model_fields_set - {"id"}), change.id, pet.kind, other


async def test_unset_fields_stay_unset_and_keep_their_values():
    async with (
        rpcfw.serve(Documents(), protocols=[Grpc()]) as server,
        rpcfw.connect(f"grpc://127.0.0.1:{server.endpoint.port}") as client,
    ):
        change, update = Change(author="Ada"), client.stub(Documents).update
        assert await update(change, Dog(), Cat()) == (["author"], change.id, "dog", {"kind": "cat"})
        assert (await update(Change(title="Untitled", tags=["a"]), Cat(), None))[0] == ["tags", "title"]
