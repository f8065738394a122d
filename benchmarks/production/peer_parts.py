"""The token verification and metrics that the other libraries need, because they do not include them."""

import collections
import functools
import time
from typing import Any

import jwt
import prometheus_client

from benchmarks.production.workload import ALGORITHM, AUDIENCE, ISSUER, PUBLIC_KEY

_KEY = jwt.Key.load(PUBLIC_KEY, ALGORITHM)

USAGE: collections.Counter[str] = collections.Counter()
_DURATIONS = prometheus_client.Histogram("call_duration_seconds", "", ["method", "status"], registry=None)
durations = functools.cache(_DURATIONS.labels)
"""Return the histogram for a method and a status."""


def authenticate(authorization: str) -> str | None:
    """Return the user's name, or None if the token is invalid. Like rpcfw, this verifies each signature only once."""
    try:
        claims = _verify(authorization.removeprefix("Bearer "))
    except jwt.PyJWTError:
        return None
    return claims["sub"] if time.time() < claims["exp"] else None


@functools.lru_cache(maxsize=4096)
def _verify(token: str) -> dict[str, Any]:
    return jwt.decode(token, _KEY, algorithms=[ALGORITHM], audience=AUDIENCE, issuer=ISSUER)
