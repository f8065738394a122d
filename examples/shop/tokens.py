"""Access tokens. The web application signs them, and the services verify them with its public key.

If you already have an identity provider, use its tokens instead.
"""

import time
from collections.abc import Sequence
from pathlib import Path

import jwt
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from rpcfw.auth import JwtTokens, Login

ALGORITHM = "EdDSA"
ISSUER = "shop-website"
AUDIENCE = "shop-services"
VALID_S = 3600


def make_keys(folder: Path) -> None:
    """Write a new key pair: the private ``login.key`` for the web application, and the public ``login.pub``."""
    key = Ed25519PrivateKey.generate()
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    public = key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    (folder / "login.key").touch(mode=0o600)
    (folder / "login.key").write_bytes(private)
    (folder / "login.pub").write_bytes(public)


def sign_token(private_key: str, name: str, roles: Sequence[str]) -> str:
    """Return a signed token with the user's name and roles, valid for one hour."""
    claims = {
        "sub": name,
        "roles": [*roles],
        "iss": ISSUER,
        "aud": AUDIENCE,
        "exp": int(time.time()) + VALID_S,
    }
    key = jwt.Key.load(private_key, ALGORITHM)
    return jwt.encode(claims, key, ALGORITHM)


def authentication() -> Login:
    """Return the middleware that verifies tokens with the public key in the working directory."""
    return Login(JwtTokens(Path("login.pub"), algorithms=[ALGORITHM], issuer=ISSUER, audience=AUDIENCE))
