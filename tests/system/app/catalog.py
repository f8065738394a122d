"""A service that calls no other."""

from contract import Catalog, Price

import rpcfw


class CatalogService(Catalog):
    def price(self, sku: str) -> Price:
        return Price(450, str(rpcfw.current_call().metadata["request-id"]))
