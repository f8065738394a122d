"""A scripted tour of the shop over HTTP. It simulates users, injects failures and checks each step."""

import asyncio
import dataclasses
import os
import signal
from typing import Any

import httpx

from examples.shop.database import opened
from examples.shop.launch import PASSWORDS, RunningShop
from examples.shop.metrics import read_metrics
from examples.shop.payment import DECLINED_CARD, LOST_REPLY_CARD
from examples.shop.traces import Span

SEARCH = "/products?text=red+teapot"
SERVING = r"serving .*\(pid (\d+)\)"
SEARCH_SPANS = 3
PAYMENT_SPANS = 7


@dataclasses.dataclass(frozen=True, slots=True)
class Step:
    """An action in the tour and its result."""

    who: str
    what: str
    outcome: str
    is_right: bool


class Person:
    """A simulated user whose requests are recorded as steps."""

    def __init__(self, name: str, browser: httpx.AsyncClient, steps: list[Step]) -> None:
        self._name = name
        self._browser = browser
        self._steps = steps
        self._headers: dict[str, str] = {}

    async def log_in(self, password: str) -> None:
        """Log in and use the token for all later requests."""
        answer = await self.ask("logs in", "POST", "/login", {"name": self._name, "password": password})
        self._headers = {"Authorization": f"Bearer {answer.json()}"}

    async def ask(
        self, what: str, method: str, path: str, content: Any = None, *, status: int = 200
    ) -> httpx.Response:
        """Send a request and record whether the response has the expected status."""
        answer = await self._browser.request(method, path, json=content, headers=self._headers)
        outcome = f"{answer.status_code} {answer.reason_phrase}"
        self._steps.append(Step(self._name, what, outcome, answer.status_code == status))
        return answer


async def tour(shop: RunningShop) -> tuple[list[Step], list[Span]]:
    """Run the tour. Return its steps and the trace of the payment."""
    steps: list[Step] = []
    async with httpx.AsyncClient(base_url=shop.url, timeout=30.0) as browser:
        guest, ada, grace = (Person(name, browser, steps) for name in ("guest", "ada", "grace"))

        found = await guest.ask("searches for a red teapot", "GET", SEARCH)
        sku = found.json()[0]["sku"]
        three = {"quantity": 3}
        await guest.ask("adds three to a cart without logging in", "PUT", f"/cart/{sku}", three, status=401)

        wrong = {"name": "ada", "password": "duchess"}
        await ada.ask("logs in with a wrong password", "POST", "/login", wrong, status=401)
        await ada.log_in(PASSWORDS["ada"])
        await ada.ask("adds three to her cart", "PUT", f"/cart/{sku}", three)

        price = f"/products/{sku}/price"
        await ada.ask("lowers the price without the staff role", "PUT", price, {"price_cents": 1}, status=403)
        await grace.log_in(PASSWORDS["grace"])
        await grace.ask("raises the price with the staff role", "PUT", price, {"price_cents": 5000})

        steps.append(await kill_worker(shop, browser))

        order = (await ada.ask("places an order", "POST", "/orders")).json()
        payment = f"/orders/{order['order_id']}/payment"
        declined, unlucky = {"card": DECLINED_CARD}, {"card": LOST_REPLY_CARD}
        await ada.ask("pays with a card that is declined", "POST", payment, declined, status=402)
        paid = await ada.ask("pays, and the bank's first reply is lost", "POST", payment, unlucky)
        request_id = paid.headers["X-Request-ID"]
        steps.append(await look_for_request(shop, request_id))
        trace = await shop.collector.trace_of(request_id, PAYMENT_SPANS)
        steps.append(Step("system", "looks up the trace", f"{len(trace)} spans", len(trace) == PAYMENT_SPANS))
        await ada.ask("repeats the payment", "POST", payment, unlucky)
        steps.append(look_at_charges(shop, order["total_cents"]))
        steps.append(await look_at_metrics(shop))
    return steps, trace


async def kill_worker(shop: RunningShop, browser: httpx.AsyncClient) -> Step:
    """Kill the catalog worker that handles searches, and keep searching until it has been replaced."""
    catalog = shop.services["catalog"]
    workers = await catalog.printed(SERVING)
    request_id = (await browser.get(SEARCH)).headers["X-Request-ID"]
    trace = await shop.collector.trace_of(request_id, SEARCH_SPANS)
    (pid,) = [span.pid for span in trace if span.service == "catalog"]
    restarted = asyncio.create_task(catalog.printed(SERVING, len(workers) + 1))
    statuses = []
    os.kill(pid, signal.SIGKILL)
    while not restarted.done():
        statuses.append((await browser.get(SEARCH)).status_code)
    new_pid = (await restarted)[-1]
    outcome = f"replaced by {new_pid}; {statuses.count(200)} of {len(statuses)} searches answered"
    return Step("system", f"kill -9 of catalog worker {pid}", outcome, set(statuses) == {200})


def look_at_charges(shop: RunningShop, total_cents: int) -> Step:
    """Check that the bank charged the order exactly once."""
    with opened(shop.folder / "payment.db") as database:
        charges = database.execute("SELECT customer, total_cents FROM charges").fetchall()
    outcome = ", ".join(f"{customer} paid {cents / 100:.2f}" for customer, cents in charges)
    return Step("bank", "lists its charges", outcome, charges == [("ada", total_cents)])


async def look_for_request(shop: RunningShop, request_id: str) -> Step:
    """Check that the request ID appears in the log of each service involved. Logs are written with a short delay."""
    logs: list[str] = []
    for _ in range(100):
        logs = [name for name in shop.services if request_id in (shop.folder / f"{name}.log").read_text()]
        if len(logs) > 1:
            break
        await asyncio.sleep(0.05)
    outcome = f"found in {' and '.join(logs)}"
    return Step("system", "searches the logs for the request ID", outcome, logs == ["payment", "cart"])


async def look_at_metrics(shop: RunningShop) -> Step:
    """Check the number of payment calls: three attempts, plus one retry for the lost reply."""
    charges = [calls for calls in await read_metrics(shop.metrics) if calls.method == "shop.Payment/charge"]
    count = sum(calls.count for calls in charges)
    return Step("system", "reads the payment metrics", f"{count} calls", count >= 4)
