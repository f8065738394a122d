"""The optional secret that a store's servers and clients share."""

import os
from pathlib import Path

import rpcfw
from rpcfw.auth import BearerToken, Login, StaticTokens, hash_token

VARIABLE = "RPCFW_TOKEN"


def read(file: Path | None) -> str:
    """Read the secret from `file`, or from the environment if it is None. Return "" if there is no secret."""
    return os.environ.get(VARIABLE, "") if file is None else file.read_text(encoding="utf-8").strip()


def of_client(secret: str) -> list[rpcfw.Middleware]:
    """Return client middleware that sends the secret."""
    return [BearerToken(secret)] if secret else []


def of_server(secret: str) -> list[rpcfw.Middleware]:
    """Return server middleware that rejects callers without the secret."""
    if not secret:
        return []
    return [Login(StaticTokens({hash_token(secret): rpcfw.Principal("store")}))]
