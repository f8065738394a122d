"""The messages, credentials and settings that all subjects of the production call share."""

import time
from typing import Any

import jwt
import pydantic
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from benchmarks.peers.contents import ORDER_NUMBER, order_fields

SERVERS = 3
TIMEOUT_S = 20.0
ALGORITHM, ISSUER, AUDIENCE = "ES256", "https://login.shop", "orders"
FIELDS: dict[str, Any] = order_fields(ORDER_NUMBER)
"""The fields of the expected reply."""

_ISSUERS_KEY = ec.derive_private_key(2026, ec.SECP256R1())  # fixed, so that both processes have it
PUBLIC_KEY = _ISSUERS_KEY.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)


class Item(pydantic.BaseModel):
    """A line of an order."""

    sku: str
    qty: int
    price: float


class Cart(pydantic.BaseModel):
    """The request."""

    items: list[Item]
    note: str


class Order(pydantic.BaseModel):
    """The reply."""

    id: int
    user: str
    items: list[Item]
    note: str


ITEMS = [Item(**item) for item in FIELDS["items"]]
NOTE: str = FIELDS["note"]


def issue_token(audience: str = AUDIENCE) -> str:
    """Return a JWT that is valid for an hour."""
    claims = {"sub": FIELDS["user"], "roles": ["customer"], "iss": ISSUER, "aud": audience}
    return jwt.encode({**claims, "exp": int(time.time()) + 3600}, jwt.Key.load(_ISSUERS_KEY, ALGORITHM))
