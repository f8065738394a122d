"""A service that calls another from a thread, through a blocking stub."""

from contract import Catalog, Price, Pricing

import rpcfw


class PricingService(Pricing):
    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog

    @rpcfw.in_thread
    def quote(self, sku: str, quantity: int) -> Price:
        price = self._catalog.price(sku)
        return Price(quantity * price.cents, price.request_id)
