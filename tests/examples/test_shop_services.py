"""The services of the shop, without a port: each by itself, and the cart with the two that it calls."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import rpcfw
from examples.shop.cart import CartService
from examples.shop.catalog import CatalogService
from examples.shop.contract import (
    CardDeclined,
    Cart,
    Catalog,
    Line,
    NothingToOrder,
    Payment,
    Product,
    Receipt,
    UnknownOrder,
    UnknownProduct,
)
from examples.shop.orders import Orders
from examples.shop.payment import DECLINED_CARD, LOST_REPLY_CARD, PaymentService
from examples.shop.products import products
from rpcfw.auth import Login, Principal
from rpcfw.testing.memory import in_memory

CARD = "4242 4242 4242 4242"
TEAPOT = Product("P1", "small red tin teapot", 900)
LAMP = Product("P2", "large red oak lamp", 700)
AS_ADA = Login(lambda call: Principal("ada", {"customer"}))
AS_STAFF = Login(lambda call: Principal("grace", {"staff"}))


@pytest.fixture
async def catalog(tmp_path: Path) -> AsyncIterator[Catalog]:
    service = CatalogService(tmp_path / "catalog.db", [TEAPOT, LAMP])
    async with in_memory(service, middleware=[AS_STAFF]) as client:
        yield client.stub(Catalog)


@pytest.fixture
async def payment(tmp_path: Path) -> AsyncIterator[Payment]:
    async with in_memory(PaymentService(tmp_path / "payment.db"), middleware=[AS_ADA]) as client:
        yield client.stub(Payment)


@pytest.fixture
async def cart(tmp_path: Path, catalog: Catalog, payment: Payment) -> AsyncIterator[Cart]:
    service = CartService(catalog, payment, tmp_path / "cart.db")
    async with in_memory(service, middleware=[AS_ADA]) as client:
        yield client.stub(Cart)


def test_the_assortment_has_20_000_different_products():
    assortment = list(products())
    assert len({product.sku for product in assortment}) == 20_000
    assert len({product.name for product in assortment}) == 20_000


async def test_a_search_requires_all_words_and_returns_the_cheapest_first(catalog):
    assert await catalog.search("RED") == [LAMP, TEAPOT]
    assert await catalog.search("red teapot") == [TEAPOT]
    assert await catalog.search("", limit=1) == [LAMP]
    assert await catalog.search("' OR 1=1 --") == []


async def test_a_product_is_found_by_its_sku_and_gets_a_new_price(catalog):
    assert await catalog.product("P1") == TEAPOT
    assert (await catalog.set_price("P1", 5)).price_cents == 5
    assert (await catalog.product("P1")).price_cents == 5
    with pytest.raises(UnknownProduct):
        await catalog.product("P3")
    with pytest.raises(UnknownProduct):
        await catalog.set_price("P3", 5)


async def test_a_price_below_zero_reaches_no_handler(catalog):
    with pytest.raises(rpcfw.RpcError, match="price_cents: Input should be greater than or equal to 0"):
        await catalog.set_price("P1", -5)


async def test_a_new_price_outlives_the_service(catalog, tmp_path):
    await catalog.set_price("P1", 5)
    again = CatalogService(tmp_path / "catalog.db", [TEAPOT, LAMP])
    assert (await again.product("P1")).price_cents == 5


def test_an_order_contains_the_items_of_the_cart(tmp_path):
    orders = Orders(tmp_path / "cart.db")
    orders.put("ada", TEAPOT, 1)
    orders.put("ada", TEAPOT, 3)
    orders.put("ada", LAMP, 1)
    orders.put("ada", LAMP, 0)
    orders.put("bob", LAMP, 1)
    assert orders.cart("ada") == [Line(TEAPOT, 3)]

    order = orders.place("ada")

    assert (order.lines, order.total_cents) == ([Line(TEAPOT, 3)], 2700)
    assert (orders.cart("ada"), orders.cart("bob")) == ([], [Line(LAMP, 1)])
    assert orders.order("ada", order.order_id) == order
    with pytest.raises(UnknownOrder):
        orders.order("bob", order.order_id)


def test_placing_an_order_again_gives_the_same_one_until_it_is_paid(tmp_path):
    orders = Orders(tmp_path / "cart.db")
    orders.put("ada", TEAPOT, 1)
    order = orders.place("ada")
    assert orders.place("ada") == order
    orders.mark_paid(order.order_id)
    with pytest.raises(NothingToOrder):
        orders.place("ada")


async def test_a_declined_card_charges_nothing_and_another_one_may_pay(payment):
    with pytest.raises(CardDeclined):
        await payment.charge("o1", 900, DECLINED_CARD)
    assert await payment.charge("o1", 900, CARD) == Receipt("o1", 900)


async def test_an_order_is_charged_once_when_the_reply_is_lost(payment, tmp_path):
    assert await payment.charge("o1", 900, LOST_REPLY_CARD) == Receipt(
        "o1", 900
    )  # the client has asked twice
    assert await payment.charge("o1", 900, DECLINED_CARD) == Receipt("o1", 900)


async def test_a_customer_buys_at_the_price_that_the_product_had_in_the_cart(cart, catalog):
    assert await cart.put("P1", 2) == [Line(TEAPOT, 2)]
    await catalog.set_price("P1", 100_000)
    order = await cart.place_order()
    assert (order.lines, await cart.contents()) == ([Line(TEAPOT, 2)], [])
    with pytest.raises(CardDeclined):
        await cart.pay(order.order_id, DECLINED_CARD)
    assert await cart.pay(order.order_id, LOST_REPLY_CARD) == Receipt(order.order_id, 1800)
    assert await cart.pay(order.order_id, CARD) == Receipt(order.order_id, 1800)
    with pytest.raises(NothingToOrder):
        await cart.place_order()


async def test_an_unknown_product_is_not_added_to_the_cart(cart):
    with pytest.raises(UnknownProduct):
        await cart.put("P3")
    assert await cart.contents() == []
