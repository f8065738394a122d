"""Generated code for untagged unions, Literals of enum members and pydantic dataclasses."""

from __future__ import annotations

import inspect

import pytest

from tests.codegen.conftest import REPOSITORY, Project, run_tool

CONTRACT = """
import enum
from collections.abc import AsyncIterator
from typing import Annotated, Literal, Protocol
from uuid import UUID

import pydantic

import rpcfw


class Kind(enum.StrEnum):
    CARD = "card"
    CASH = "cash"


class Text(pydantic.BaseModel):
    text: str


@pydantic.dataclasses.dataclass
class Image:
    url: str


@rpcfw.service("shop.Payments")
class Payments(Protocol):
    async def pay(self, kind: Literal[Kind.CARD] = Kind.CARD) -> Literal[Kind.CARD, Kind.CASH]: ...

    async def find(self, key: str | UUID = "last") -> Text | Image | None: ...

    async def refund(self, kind: Literal[Kind.CASH] = "cash") -> None: ...  # type: ignore[assignment]

    def watch(self, part: Annotated[Text | Image, pydantic.Field(title="Part")]) -> AsyncIterator[Image]: ...
"""
USAGE = """
from typing import Literal, assert_type
from uuid import UUID

from contract import Image, Kind, Text
from stubs import PaymentsStub


async def call(payments: PaymentsStub) -> None:
    assert_type(await payments.pay(Kind.CARD), Literal[Kind.CARD, Kind.CASH])
    assert_type(await payments.find(UUID(int=1)), Text | Image | None)
    await payments.pay(Kind.CASH)  # type: ignore[arg-type]
"""


@pytest.fixture
def payments(project: Project) -> Project:
    project.module("contract.py", CONTRACT, head="")
    project.write("contract", "stubs")
    return project


def test_a_stub_has_the_annotations_and_defaults_of_the_interface(payments: Project) -> None:
    text = (payments.root / "stubs/contract.py").read_text()
    assert "kind: Literal[Kind.CARD] = Kind.CARD) -> Literal[Kind.CARD, Kind.CASH]:" in text
    assert 'key: str | UUID = "last") -> Text | Image | None:' in text
    stub = payments.load("stubs").PaymentsStub
    assert inspect.signature(stub.pay).parameters["kind"].default is payments.loaded("contract").Kind.CARD


@pytest.mark.integration
@pytest.mark.time_limit(300)
def test_a_stub_is_clean_under_mypy_strict(payments: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    payments.module("usage.py", USAGE, head="")
    monkeypatch.setenv("MYPYPATH", str(REPOSITORY))
    options = ["--strict", "--config-file=", "--follow-imports=silent"]
    run_tool("mypy", *options, "-p", "stubs", "-m", "usage", cwd=payments.root)
