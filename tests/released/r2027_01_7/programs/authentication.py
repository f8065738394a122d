"""Bearer tokens, JSON Web Tokens, access rules, and calls on behalf of a user."""

import asyncio
import time
from pathlib import Path

import jwt
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

import rpcfw
from rpcfw.auth import BearerToken, JwtTokens, Login, OnBehalf, StaticTokens, Token, hash_token, public, requires


@rpcfw.service("shop.Stock")
class Stock:
    async def reserve(self) -> tuple[str, str]:
        user = rpcfw.current_call().principal
        return user.name, user.actor.name if user.actor else ""


@rpcfw.service("shop.Cart")
class Cart:
    def __init__(self, stock: Stock) -> None:
        self.stock = stock

    @requires("customer")
    async def buy(self) -> tuple[str, str]:
        return await self.stock.reserve()

    @public
    async def hours(self) -> str:
        return "9 to 5"


async def main() -> None:
    key = ec.generate_private_key(ec.SECP256R1())
    pem = Path("issuer.pem")
    pem.write_bytes(key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo))

    def issue(*roles: str) -> str:
        claims = {"sub": "ada", "roles": roles, "iss": "shop", "aud": "cart", "exp": time.time() + 300}
        return jwt.encode(claims, key, "ES256")

    async def renew() -> Token:
        return Token(issue("customer"), expires_in_s=300)

    users = JwtTokens(pem, algorithms=["ES256"], issuer="shop", audience="cart")
    services = StaticTokens({hash_token("token-of-cart"): rpcfw.Principal("cart", {"delegate"})})
    async with (
        rpcfw.serve(Stock(), middleware=[Login(services, delegates="delegate")]) as stock,
        rpcfw.connect(stock.endpoint, middleware=[OnBehalf(), BearerToken("token-of-cart")]) as to_stock,
        rpcfw.serve(Cart(to_stock.stub(Stock)), middleware=[Login(users)]) as cart,
        rpcfw.connect(cart.endpoint, middleware=[BearerToken(renew)]) as customer,
        rpcfw.connect(cart.endpoint, middleware=[BearerToken(issue())]) as visitor,
        rpcfw.connect(cart.endpoint) as anonymous,
    ):
        assert await customer.stub(Cart).buy() == ("ada", "cart")
        assert await anonymous.stub(Cart).hours() == "9 to 5"
        codes = []
        for client in (visitor, anonymous):
            try:
                await client.stub(Cart).buy()
            except rpcfw.RpcError as error:
                codes.append(error.code)
        assert codes == [rpcfw.Code.PERMISSION_DENIED, rpcfw.Code.UNAUTHENTICATED]


if __name__ == "__main__":
    asyncio.run(main())
