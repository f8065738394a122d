"""The website of the shop over HTTP, without a port, with all services behind it and real tokens."""

from __future__ import annotations

import tomllib
from collections.abc import AsyncIterator, Awaitable
from pathlib import Path

import httpx
import pytest

import rpcfw
from examples.shop.accounts import Accounts
from examples.shop.cart import CartService
from examples.shop.catalog import CatalogService
from examples.shop.contract import Catalog, Payment, Product
from examples.shop.launch import SETTINGS
from examples.shop.payment import DECLINED_CARD, LOST_REPLY_CARD, PaymentService
from examples.shop.tokens import authentication, make_keys
from examples.shop.website import create
from rpcfw.middleware import Propagate
from rpcfw.testing.memory import in_memory

TEAPOT = Product("P1", "small red tin teapot", 900)
PROPAGATED = tomllib.loads(SETTINGS.read_text())["rpcfw"]["client"]["propagate"]


class Hops:
    """Middleware that remembers for whom and for which HTTP request each method was called."""

    def __init__(self) -> None:
        self.seen: list[tuple[str, str, object]] = []

    def __call__(self, handler: rpcfw.Handler) -> rpcfw.Handler:
        def see(call: rpcfw.Call) -> Awaitable[object]:
            self.seen.append((call.method.name, call.principal.name, call.metadata["request-id"]))
            return handler(call)

        return see


@pytest.fixture
def hops() -> Hops:
    return Hops()


@pytest.fixture
async def browser(
    tmp_path: Path, hops: Hops, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[httpx.AsyncClient]:
    monkeypatch.chdir(tmp_path)
    make_keys(tmp_path)
    accounts = Accounts(tmp_path / "accounts.db")
    accounts.add("ada", "countess", ["customer"])
    login = authentication()
    catalog = CatalogService(tmp_path / "catalog.db", [TEAPOT])
    payment = PaymentService(tmp_path / "payment.db")
    async with in_memory(
        catalog, payment, middleware=[login, hops], client_middleware=[Propagate(*PROPAGATED)]
    ) as behind_cart:
        cart = CartService(behind_cart.stub(Catalog), behind_cart.stub(Payment))
        async with in_memory(catalog, cart, middleware=[login]) as client:
            app = create()
            app.state.client = client  # ASGITransport does not run the lifespan
            transport = httpx.ASGITransport(app)
            async with httpx.AsyncClient(transport=transport, base_url="http://shop") as browser:
                yield browser


async def log_in(browser: httpx.AsyncClient) -> None:
    answer = await browser.post("/login", json={"name": "ada", "password": "countess"})
    browser.headers["Authorization"] = f"Bearer {answer.json()}"


async def test_browsing_requires_no_authentication(browser):
    answer = await browser.get("/products", params={"text": "red"})
    assert answer.json() == [{"sku": "P1", "name": "small red tin teapot", "price_cents": 900}]
    assert len(answer.headers["X-Request-ID"]) == 32


async def test_a_customer_logs_in_and_buys(browser, hops):
    await log_in(browser)
    assert (await browser.put("/cart/P1", json={"quantity": 2})).json()[0]["quantity"] == 2
    order = (await browser.post("/orders")).json()
    assert order["total_cents"] == 1800
    payment = f"/orders/{order['order_id']}/payment"
    declined = await browser.post(payment, json={"card": DECLINED_CARD})
    assert (declined.status_code, declined.json()["error"]) == (402, "CardDeclined")
    paid = await browser.post(payment, json={"card": LOST_REPLY_CARD})
    assert paid.json() == {"order_id": order["order_id"], "total_cents": 1800}
    # The bank's answer was lost, so the cart has asked twice: for the same user and the same request.
    assert hops.seen[-2:] == 2 * [("charge", "ada", paid.headers["X-Request-ID"])]


async def test_anonymous_and_unauthorized_callers_are_rejected(browser):
    assert (await browser.get("/cart")).status_code == 401
    for name, password in (("ada", "duchess"), ("eve", "countess")):
        answer = await browser.post("/login", json={"name": name, "password": password})
        assert answer.status_code == 401
    await log_in(browser)
    refused = await browser.put("/products/P1/price", json={"price_cents": 1})
    assert (refused.status_code, refused.json()) == (403, {"error": "PERMISSION_DENIED"})
    browser.headers["Authorization"] += "x"
    assert (await browser.get("/cart")).status_code == 401


async def test_unknown_and_out_of_range_values_are_reported_by_name(browser):
    await log_in(browser)
    unknown = await browser.put("/cart/P9", json={"quantity": 1})
    assert (unknown.status_code, unknown.json()) == (404, {"error": "UnknownProduct", "sku": "P9"})
    assert (await browser.put("/cart/P1", json={"quantity": -1})).status_code == 422
    assert (await browser.post("/orders")).json() == {"error": "NothingToOrder"}
