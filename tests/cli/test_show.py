"""`rpcfw list` and `rpcfw describe` against a running server."""

from __future__ import annotations

import json
import shlex
from pathlib import Path

import pytest

from rpcfw._cli.samples import sample_arguments
from rpcfw._core.interface import compare_all
from tests.cli.conftest import Rpcfw, Start

STRICT = """
import dataclasses, datetime
from typing import Annotated
from msgspec import Meta
import rpcfw

@dataclasses.dataclass
class Item:
    count: Annotated[int, Meta(ge=3)]
    when: datetime.datetime | None = None

@rpcfw.service("shop.Strict")
class Strict:
    async def place(self, item: Item, to: Annotated[str, Meta(min_length=6)],
                    page: Annotated[int, Meta(ge=0, lt=9)] = 0, tags: list[str] = []) -> str:
        return f"{item.count} {to}"
"""


@pytest.mark.slow
def test_services_are_listed_in_aligned_columns(at_shop: Rpcfw) -> None:
    heads, _, row = at_shop("list").out.splitlines()
    assert row.split() == ["shop.Orders", "2.1", "17", "Takes", "orders."]
    for head, cell in (("VERSION", "2.1"), ("METHODS", "17"), ("ABOUT", "Takes")):
        assert heads.index(head) == row.index(cell)


@pytest.mark.slow
def test_a_listing_for_programs_names_the_methods(at_shop: Rpcfw) -> None:
    (service,) = json.loads(at_shop("list", "--json").out)
    assert service["methods"][:2] == ["get", "place"]


def test_a_service_is_described_as_python_with_its_messages(at_shop: Rpcfw) -> None:
    text = at_shop("describe", "shop.Orders").out
    assert text.startswith("service shop.Orders 2.1\n\n    Takes orders.\n\n    Of all kinds.\n")
    assert (
        "    async def get(order_id: int, color: Color = 'red') -> Item\n        One order.\n        [idempotent]"
        in text
    )
    assert "    def watch(count: int = 3) -> AsyncIterator[Item]\n        Orders as they come in.\n" in text
    assert "    def double(numbers: AsyncIterator[int]) -> AsyncIterator[int]\n" in text
    assert "        [raises OutOfStock, Closed; timeout 2.5 s]\n" in text
    assert "    class Item:\n        sku: str\n        count: int = 1\n        picture: bytes = b''\n" in text
    assert "    class Color(Enum):\n        'blue' | 'red'\n" in text
    assert "    class Card:\n        type: Literal['Card']\n        number: bytes\n" in text
    assert "    class OutOfStock(Exception):\n        sku: str\n        left: int = 0\n" in text


def test_one_method_is_described_with_its_own_messages_alone(at_shop: Rpcfw) -> None:
    text = at_shop("describe", "shop.Orders.watch").out
    present = [part for part in ("def watch(", "def get(", "class Item:", "class Card:") if part in text]
    assert present == ["def watch(", "class Item:"]
    described = json.loads(at_shop("describe", "shop.Orders/watch", "--json").out)
    assert list(described["methods"]) == ["watch"]


@pytest.mark.slow
def test_constraints_and_defaults_are_described_and_the_call_to_try_is_right(
    start: Start, folder: Path, rpcfw: Rpcfw
) -> None:
    (folder / "strict.py").write_text(STRICT)
    address, _ = start("run", "strict.py", "--listen", "tcp://127.0.0.1:0").serving()
    text = rpcfw("describe", "shop.Strict", "-e", address).out
    assert (
        """
    async def place(
        item: Item,
        to: Annotated[str, Meta(min_length=6)],
        page: Annotated[int, Meta(ge=0, lt=9)] = 0,
        tags: list[str] = [],
    ) -> str
"""
        in text
    )
    assert "        count: Annotated[int, Meta(ge=3)]\n        when: None | datetime = None\n" in text
    line = text.splitlines()[-1]
    expected = """item='{"count": 3}' to=texttt"""
    assert line == f"try: rpcfw call shop.Strict.place {expected} --endpoint {address}"
    assert rpcfw(*shlex.split(line)[2:]).out == "3 texttt\n"


@pytest.mark.slow
def test_the_printed_schema_can_be_used_by_check(at_shop: Rpcfw, rpcfw: Rpcfw, folder: Path) -> None:
    schema = at_shop("describe", "shop.Orders", "--schema").out
    assert at_shop("describe", "--schema").out == schema  # it is the only service
    services = json.loads(schema)["services"]
    assert compare_all(services, services) == []
    (folder / "released.json").write_text(schema)
    same = rpcfw("check", "released.json", "shop.py")
    assert (same.code, same.err) == (0, "")


def test_an_unknown_name_exits_with_4_and_lists_the_known_ones(at_shop: Rpcfw) -> None:
    for name, said in (
        ("shop.Nothing", "available services: shop.Orders"),
        ("shop.Orders.nope", "available methods: get, place"),
    ):
        done = at_shop("describe", name)
        assert done.code == 4
        assert said in done.err


def test_the_schema_of_one_method_is_rejected(at_shop: Rpcfw) -> None:
    done = at_shop("describe", "shop.Orders.get", "--schema")
    assert done.code == 2
    assert "rpcfw describe shop.Orders --schema" in done.err


@pytest.mark.slow
def test_a_schema_that_branches_without_end_has_a_short_sample() -> None:
    fields = [{"name": f"f{n}", "type": {"kind": "ref", "name": "Tree"}, "required": True} for n in range(9)]
    definitions = {"Tree": {"kind": "object", "name": "Tree", "layout": "map", "fields": fields}}
    tree = {"name": "tree", "type": {"kind": "ref", "name": "Tree"}, "required": True}
    (sample,) = sample_arguments({"parameters": [tree]}, definitions)
    assert len(sample) < 5_000
