"""Decodes base64 as protobuf's JSON and Connect allow it."""

import base64


def decode_base64(text: str) -> bytes:
    """Decode text in the standard or the URL-safe alphabet, with or without padding. Raises ValueError."""
    # `altchars` is no substitute, because Python 3.15 deprecates the standard alphabet beside it.
    standard = text.rstrip("=").replace("-", "+").replace("_", "/")
    return base64.b64decode(standard + "=" * (-len(standard) % 4), validate=True)
