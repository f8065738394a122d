"""The JSON Web Token that the clients send, and the settings with which both frameworks verify it."""

import time

import jwt

from benchmarks.everyday.cases import Case, Feature

# FastAPI verifies the signature in every call, so the algorithm is the cheapest one.
ALGORITHM = "HS256"
SECRET = "a secret that only protects a benchmark on loopback"
ISSUER = "https://login.shop.example"
AUDIENCE = "orders"

_LIFETIME_S = 3600
KEY = jwt.Key.load(SECRET, ALGORITHM)


def token_for(case: Case) -> str | None:
    """Return a valid token, or None if the server of this case does not require one."""
    if case.feature is not Feature.TOGETHER:
        return None
    claims = {"sub": "ada", "iss": ISSUER, "aud": AUDIENCE, "exp": int(time.time()) + _LIFETIME_S}
    return jwt.encode(claims, KEY, ALGORITHM)
