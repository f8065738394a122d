"""Best-effort notification: the sender retries a few times, and then the receiver has to ask.

Payment providers notify shops in this way. Unlike an outbox, it does not guarantee delivery. The sender therefore
offers a query, which the receiver uses to reconcile its open orders.

Copy the file to any folder and run `python notification.py`.
"""

import asyncio

import rpcfw

DELAYS_S = [0, 0.1, 0.2]  # before each attempt; a real provider waits for minutes or hours


@rpcfw.service
class Shop:
    """The receiver of notifications."""

    def __init__(self, unpaid: set[str]) -> None:
        self.unpaid = unpaid
        self.failures_left = 0  # simulates an outage

    async def payment_received(self, order: str) -> None:
        """Mark an order as paid. A duplicate notification changes nothing."""
        if self.failures_left:
            self.failures_left -= 1
            raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "the shop is down")
        self.unpaid.discard(order)


@rpcfw.service
class Payments:
    """The sender of notifications. A payment is final, whether or not the shop learns of it."""

    def __init__(self, shop: Shop) -> None:
        self.shop = shop
        self.paid: set[str] = set()

    async def pay(self, order: str) -> None:
        self.paid.add(order)
        await self._notify(order)  # a real provider does this in the background

    async def is_paid(self, order: str) -> bool:
        return order in self.paid

    async def _notify(self, order: str) -> None:
        for attempt, delay_s in enumerate(DELAYS_S, 1):
            await asyncio.sleep(delay_s)
            try:
                await self.shop.payment_received(order)
            except rpcfw.RpcError as error:
                print(f"  notification {attempt} fails with {error.code.name}")
            else:
                print(f"  notification {attempt} arrives")
                return
        print("  the provider stops retrying")


async def reconcile(shop: Shop, payments: Payments) -> None:
    """Query the provider for each unpaid order. A real shop does this on a schedule."""
    for order in sorted(shop.unpaid):
        if await payments.is_paid(order):
            print(f"  {order} was paid")
            shop.unpaid.discard(order)


def check(shop: Shop, expected: set[str]) -> None:
    print("  unpaid, according to the shop:", ", ".join(sorted(shop.unpaid)))
    assert shop.unpaid == expected


async def main() -> None:
    shop = Shop(unpaid={"order-1", "order-2", "order-3"})
    async with (
        rpcfw.serve(shop) as shop_server,
        rpcfw.connect(shop_server.endpoint, retry=None) as to_shop,
        rpcfw.serve(Payments(to_shop.stub(Shop))) as payments_server,
        rpcfw.connect(payments_server.endpoint) as to_payments,
    ):
        payments = to_payments.stub(Payments)

        print("A shop has three unpaid orders. Ada pays for order-1 while the shop is briefly down.")
        shop.failures_left = 1
        await payments.pay("order-1")
        check(shop, {"order-2", "order-3"})

        print("\nBob pays for order-2 during a longer outage.")
        shop.failures_left = len(DELAYS_S)
        await payments.pay("order-2")
        check(shop, {"order-2", "order-3"})

        print("\nThe shop is back, and asks the provider about its unpaid orders.")
        await reconcile(shop, payments)
        check(shop, {"order-3"})


if __name__ == "__main__":
    asyncio.run(main())
