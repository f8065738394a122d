"""JwtTokens: identifies users and services by JSON Web Tokens that an issuer has signed.

PyJWT checks signature, audience and issuer (RFC 7519, RFC 8725). The dates are checked here, since a token that was
verified is cached until it expires.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import jwt

from rpcfw._core.call import Call
from rpcfw._core.checks.arguments import check_number
from rpcfw._core.principal import Principal
from rpcfw._core.runtime.clock import wall_clock
from rpcfw.auth.credentials import bearer_token, refused, token_hash
from rpcfw.auth.followed_file import FollowedFile
from rpcfw.auth.keys import Key, VerifyingKey, check_algorithms, read_keys
from rpcfw.auth.refreshed import Refreshed
from rpcfw.errors import RpcError

KeySource = Key | Path | Callable[[], Key | Awaitable[Key]]
"""Keys, a file that contains them, or a function that gets them."""

_MAX_KNOWN: Final = 4096
"""Number of verified tokens in the cache."""
_OLD_S: Final = 300.0
"""Keys from a function are fetched again after this time."""
_UNKNOWN_S: Final = 10.0
"""They are also fetched for a token with an unknown key id, but no more often than this."""


class JwtTokens:
    """Identifies callers by JSON Web Tokens. Needs ``pip install rpcfw[jwt]``.

        JwtTokens(Path("jwks.json"), algorithms=["ES256"], issuer="https://login.shop", audience="orders")

    A token must be signed with one of the keys and algorithms, be made for the audience, and have an expiry date.

    Args:
        keys: public keys as PEM text or a JSON Web Key Set, or a secret; or a dict of several by their ids. A `Path` is
            read again when the file changes. A function is called every five minutes, and for an unknown key id.
        algorithms: the accepted ones. Those with a secret (HS256 ...) cannot be combined with those with public keys.
        issuer: the accepted issuer, or several. None accepts all that have the key.
        audience: the name of this service in tokens, or several. None accepts only tokens without an audience.
        leeway_s: the accepted difference between clocks.
        name: the claim with the caller's name.
        roles: the claim with the roles: a list, or text with spaces like that of ``scope``. Dots lead to nested claims,
            as in ``realm_access.roles``.

    Raises:
        ValueError: the keys cannot be used, or the algorithms are not safe.
    """

    def __init__(  # noqa: PLR0913  # what a token is held against
        self,
        keys: KeySource,
        *,
        algorithms: Sequence[str],
        issuer: str | Sequence[str] | None,
        audience: str | Sequence[str] | None,
        leeway_s: float = 10.0,
        name: str = "sub",
        roles: str = "roles",
    ) -> None:
        check_number(leeway_s, "leeway_s")
        self._algorithms = check_algorithms(algorithms)
        self._issuer = issuer
        self._audience = audience
        self._leeway_s = leeway_s
        self._name = name
        self._roles = roles
        self._keys: Sequence[VerifyingKey] = ()
        self._known: dict[bytes, Principal] = {}
        self._file: FollowedFile[Sequence[VerifyingKey]] | None = None
        self._source: Refreshed[Key] | None = None
        self._fetched_at = self._asked_at = -math.inf
        if isinstance(keys, Path):
            self._file = FollowedFile(keys, self._keys_in_file)
            self._keys = self._file.read()
        elif callable(keys):
            self._source = Refreshed(keys, self._take, "the keys that tokens are checked with")
        else:
            self._keys = read_keys(keys, self._algorithms)

    def __call__(self, call: Call) -> Principal | Awaitable[Principal | None] | None:
        """The caller that a call's token names. Raises RpcError for an invalid token."""
        token = bearer_token(call)
        if token is None or token.count(".") != 2:
            return None
        if self._file is not None and (changed := self._file.changed()) is not None:
            self._use(changed)
        if self._source is not None and not self._keys:
            return self._check_with_new_keys(call, token)
        if self._source is not None and self._may_ask(_OLD_S):
            self._source.begin()
        known = self._known.get(token_hash(token))
        if known is not None:
            if wall_clock() >= known.expires_at:
                raise _expired()
            return known
        if self._source is not None and not self._candidates(token) and self._may_ask(_UNKNOWN_S):
            return self._check_with_new_keys(call, token)
        return self._check(token)

    async def _check_with_new_keys(self, call: Call, token: str) -> Principal:
        assert self._source is not None
        try:
            await self._source.wait(call)
        except RpcError:
            if not self._keys:
                raise
        return self._check(token)

    def _take(self, given: Key) -> None:
        self._use(read_keys(given, self._algorithms))
        self._fetched_at = asyncio.get_running_loop().time()

    def _use(self, keys: Sequence[VerifyingKey]) -> None:
        self._keys = keys
        self._known.clear()  # tokens of a removed key are no longer valid

    def _keys_in_file(self, data: bytes) -> Sequence[VerifyingKey]:
        return read_keys(data.removesuffix(b"\n").removesuffix(b"\r"), self._algorithms)

    def _may_ask(self, age_s: float) -> bool:
        """Whether the keys are older than this, and were not just asked for. If so, the caller must fetch them."""
        now = asyncio.get_running_loop().time()
        may = now - self._fetched_at >= age_s and now - self._asked_at >= _UNKNOWN_S
        if may:
            self._asked_at = now
        return may

    def _candidates(self, token: str) -> list[VerifyingKey]:
        """The keys that a token may be signed with: the one with its key id, and those without an id."""
        try:
            header = jwt.get_unverified_header(token)
        except jwt.PyJWTError:
            raise refused("the token is no JSON Web Token") from None
        named = header.get("kid")
        return [key for key in self._keys if named is None or key.id is None or key.id == named]

    def _check(self, token: str) -> Principal:
        for key in self._candidates(token):
            try:
                claims = jwt.decode(
                    token,
                    key.key,
                    algorithms=key.algorithms,
                    audience=self._audience,
                    issuer=self._issuer,
                    options={
                        "require": ["exp"],
                        "verify_exp": False,
                        "verify_nbf": False,
                        "verify_iat": False,
                    },
                )
            except (jwt.InvalidSignatureError, jwt.InvalidAlgorithmError, jwt.InvalidKeyError):
                continue
            except jwt.PyJWTError as error:
                raise refused(_told(error)) from None
            return self._remember(token, claims)
        raise refused("the token is not signed by a key and an algorithm that this server accepts")

    def _remember(self, token: str, claims: Mapping[str, Any]) -> Principal:
        now, begins, ends = wall_clock(), claims.get("nbf", 0), claims["exp"]
        if not (_is_date(begins) and _is_date(ends)):
            raise refused("the dates of the token are not numbers")
        if now >= ends + self._leeway_s:
            raise _expired()
        if now < begins - self._leeway_s:
            raise refused("the token is not valid yet")
        name = claims.get(self._name)
        if not isinstance(name, str) or not name:
            raise refused(f"the token names nobody: it lacks the claim {self._name!r}")
        principal = Principal(name, self._roles_in(claims), claims, ends + self._leeway_s)
        if len(self._known) >= _MAX_KNOWN:
            del self._known[next(iter(self._known))]
        self._known[token_hash(token)] = principal
        return principal

    def _roles_in(self, claims: Mapping[str, Any]) -> frozenset[str]:
        found: Any = claims.get(self._roles)
        if found is None and "." in self._roles:
            found = claims
            for part in self._roles.split("."):
                found = found.get(part) if isinstance(found, Mapping) else None
        if isinstance(found, str):
            found = found.split()
        return (
            frozenset(role for role in found if isinstance(role, str))
            if isinstance(found, list)
            else frozenset()
        )


def _expired() -> RpcError:
    return refused("the token has expired; get a new one")


def _is_date(value: Any) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool) and math.isfinite(value)


def _told(error: jwt.PyJWTError) -> str:
    """What is wrong with a correctly signed token. The text does not quote its claims."""
    if isinstance(error, jwt.InvalidAudienceError):
        return "the token is for another service: its audience is not that of this one"
    if isinstance(error, jwt.InvalidIssuerError):
        return "the token comes from an issuer that this server does not trust"
    if isinstance(error, jwt.MissingRequiredClaimError):
        return f"the token lacks the claim {error.claim!r}"
    return "the token is not valid"
