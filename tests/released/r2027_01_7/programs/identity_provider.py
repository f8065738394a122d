"""Tokens that are checked with the key set of an identity provider, which this program also serves."""

import asyncio
import time
from typing import Any

import jwt
from cryptography.hazmat.primitives.asymmetric import ec

import rpcfw
import rpcfw.http
from rpcfw.auth import BearerToken, JwtTokens, Login

KEY = ec.generate_private_key(ec.SECP256R1())


@rpcfw.service
class Provider:
    url = ""

    @rpcfw.http.get("/.well-known/openid-configuration")
    async def configuration(self) -> dict[str, str]:
        return {"issuer": self.url, "jwks_uri": f"{self.url}/keys"}

    @rpcfw.http.get("/keys")
    async def keys(self) -> dict[str, Any]:
        return {"keys": [jwt.algorithms.ECAlgorithm.to_jwk(KEY.public_key(), as_dict=True) | {"kid": "one"}]}


@rpcfw.service
class Orders:
    async def whoami(self) -> str:
        return rpcfw.current_call().principal.name


async def main() -> None:
    provider = Provider()
    async with rpcfw.serve(provider, protocols=[rpcfw.http.Http()]) as keys:
        url = provider.url = f"http://127.0.0.1:{keys.endpoint.port}"
        claims = {"sub": "ada", "iss": url, "aud": "orders", "exp": time.time() + 600}
        token = jwt.encode(claims, KEY, "ES256", headers={"kid": "one"})
        for tokens in (
            JwtTokens.of_jwks(f"{url}/keys", issuer=url, audience="orders"),
            JwtTokens.of_issuer(url, audience="orders"),
        ):
            async with (
                rpcfw.serve(Orders(), middleware=[Login(tokens)]) as server,
                rpcfw.connect(server.endpoint, middleware=[BearerToken(token)]) as client,
            ):
                assert await client.stub(Orders).whoami() == "ada"


if __name__ == "__main__":
    asyncio.run(main())
