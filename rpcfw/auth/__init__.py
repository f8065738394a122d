"""Authentication and authorization: server and client middleware, and decorators that restrict access to methods."""

import importlib.util
from typing import TYPE_CHECKING, Any

from rpcfw._core.principal import NOBODY, Principal
from rpcfw._imports import _keeper
from rpcfw.auth.bearer import BearerToken, Token
from rpcfw.auth.certificates import ClientCertificates
from rpcfw.auth.credentials import bearer_token, refused
from rpcfw.auth.login import Authenticator, Login
from rpcfw.auth.on_behalf import OnBehalf, on_behalf_of
from rpcfw.auth.rules import AccessRule, acting_as, public, requires
from rpcfw.auth.static_tokens import StaticTokens, hash_token

if TYPE_CHECKING:
    from rpcfw.auth.jwt_tokens import JwtTokens

__all__ = [
    "NOBODY",
    "AccessRule",
    "Authenticator",
    "BearerToken",
    "ClientCertificates",
    "JwtTokens",
    "Login",
    "OnBehalf",
    "Principal",
    "StaticTokens",
    "Token",
    "acting_as",
    "bearer_token",
    "hash_token",
    "on_behalf_of",
    "public",
    "refused",
    "requires",
]
if not TYPE_CHECKING and importlib.util.find_spec("jwt") is None:
    __all__.remove("JwtTokens")  # `import *` would fail


def __getattr__(name: str) -> Any:
    """Import `JwtTokens`, which needs PyJWT, only when it is used."""
    if name != "JwtTokens":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    try:
        from rpcfw.auth.jwt_tokens import JwtTokens
    except ModuleNotFoundError as error:
        if error.name not in ("jwt", "cryptography"):
            raise
        raise ImportError("JSON Web Tokens require PyJWT: pip install 'rpcfw[jwt]'", name="jwt") from error
    return JwtTokens


def __dir__() -> list[str]:
    return [*{*globals(), *__all__}]


# If `sys.modules` is reset later, reuse these modules. Importing them again would duplicate their classes.
_keeper.keep(__name__)
