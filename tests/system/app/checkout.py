"""A service that calls another through an async stub."""

from contract import Checkout, Price, Pricing


class CheckoutService(Checkout):
    def __init__(self, pricing: Pricing) -> None:
        self._pricing = pricing

    async def order(self, sku: str, quantity: int) -> Price:
        return await self._pricing.quote(sku, quantity)
