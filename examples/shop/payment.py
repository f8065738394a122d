"""The payment service. It charges each order exactly once, even though the simulated bank sometimes fails."""

from pathlib import Path

import rpcfw
from examples.shop.contract import CardDeclined, Payment, Receipt
from examples.shop.database import opened
from examples.shop.tokens import authentication

DECLINED_CARD = "4000 0000 0000 0002"
LOST_REPLY_CARD = "4000 0000 0000 0119"
"""Test card numbers. With the second card, the charge succeeds but the bank's first reply is lost."""


class PaymentService(Payment):
    """A simulated bank that records its charges in the database at `path`.

    The order ID is the primary key, so a repeated charge has no effect, even on another worker or after a restart.
    """

    def __init__(self, path: Path = Path("payment.db")) -> None:
        self._path = path
        with opened(path) as database:
            database.execute(
                "CREATE TABLE IF NOT EXISTS charges "
                "(order_id TEXT PRIMARY KEY, customer TEXT, total_cents INTEGER)"
            )

    @rpcfw.in_thread
    def charge(self, order_id: str, total_cents: int, card: str) -> Receipt:
        with opened(self._path) as database:
            for (charged_cents,) in database.execute(
                "SELECT total_cents FROM charges WHERE order_id = ?", [order_id]
            ):
                return Receipt(order_id, charged_cents)
            if card == DECLINED_CARD:
                raise CardDeclined("insufficient funds")
            charge = [order_id, rpcfw.current_call().principal.name, total_cents]
            database.execute("INSERT OR IGNORE INTO charges VALUES (?, ?, ?)", charge)
        if card == LOST_REPLY_CARD:
            raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "the bank did not respond")
        return Receipt(order_id, total_cents)


def create() -> rpcfw.Server:
    """Add authentication to the service."""
    return rpcfw.serve(PaymentService(), middleware=[authentication()])
