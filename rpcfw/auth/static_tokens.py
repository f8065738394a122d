"""StaticTokens: long-lived tokens of services and scripts, which are kept as hashes."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from rpcfw._core.call import Call
from rpcfw._core.checks.arguments import check_mapping
from rpcfw._core.principal import Principal
from rpcfw._core.text.text_input import RepeatedNameError, TextError, json_of, secret_text_of
from rpcfw.auth.credentials import bearer_token, keyed, token_hash
from rpcfw.auth.followed_file import FollowedFile

_HASHED = "sha256:"
_HASH_BYTES = 32
_EXAMPLE = '{"sha256:...": Principal("deployer", {"admin"})}'


def hash_token(token: str) -> str:
    """The hash of a token, which `StaticTokens` takes in its place, so that no configuration has the token itself.

    Only for tokens that nobody can guess: make them with `secrets.token_urlsafe`.
    """
    return _HASHED + hashlib.sha256(token.encode()).hexdigest()


class StaticTokens:
    """Identifies callers by tokens that were issued to them.

        StaticTokens({hash_token(token): Principal("deployer", {"admin"})})

    Tokens are kept as hashes, under a key of this process, so that the time of a lookup says nothing about them.

    Args:
        tokens: from each token, or its `hash_token`, to its owner.
    """

    def __init__(self, tokens: Mapping[str, Principal]) -> None:
        check_mapping(tokens, "tokens", _EXAMPLE)
        for principal in tokens.values():
            if not isinstance(
                principal, Principal
            ):  # not shown: it may be a token that changed places with a name
                kind = type(principal).__name__
                raise TypeError(f"tokens: a {kind} stands where a Principal belongs: write {_EXAMPLE}")
        self._known = _by_hash(tokens)
        self._file: FollowedFile[Mapping[str, Principal]] | None = None

    @classmethod
    def of_file(cls, path: Path | str) -> StaticTokens:
        """Read them from a JSON file, and again when it changes.

            {"sha256:5e88...": {"name": "deployer", "roles": ["admin"]}}

        Raises ValueError for a file that cannot be used. When a later version cannot be used, that is logged, and the
        last good one stays in force.
        """
        tokens = cls({})
        tokens._file = FollowedFile(Path(path), _tokens_in)
        tokens._known = _by_hash(tokens._file.read())
        return tokens

    def __call__(self, call: Call) -> Principal | None:
        """The owner of a call's token."""
        token = bearer_token(call)
        if token is None:
            return None
        if self._file is not None and (changed := self._file.changed()) is not None:
            self._known = _by_hash(changed)
        return self._known.get(token_hash(token))


def _by_hash(tokens: Mapping[str, Principal]) -> dict[bytes, Principal]:
    return {keyed(_digest(token)): principal for token, principal in tokens.items()}


def _digest(token: str) -> bytes:
    if not token:
        raise ValueError("a token is empty: everybody knows that one; make one with secrets.token_urlsafe()")
    if not token.startswith(_HASHED):
        return hashlib.sha256(token.encode()).digest()
    try:
        digest = bytes.fromhex(token.removeprefix(_HASHED))
    except ValueError:
        digest = b""
    if len(digest) != _HASH_BYTES:
        raise ValueError(
            "a token that begins with 'sha256:' goes on with 64 hex digits; hash_token makes them"
        )
    return digest


def _tokens_in(data: bytes) -> Mapping[str, Principal]:
    """The tokens in a file. Raises ValueError, without a word of what is in it."""
    text = secret_text_of(data)
    try:
        written: Any = json_of(text)
    except RepeatedNameError:
        raise ValueError("a token or a field is listed twice; keep one of them") from None
    except TextError as error:
        raise ValueError(f"line {error.line} is not JSON: {error.reason}") from None
    if not isinstance(written, dict) or not all(map(_is_principal, written.values())):
        raise ValueError(
            'it must be an object such as {"sha256:...": {"name": "deployer", "roles": ["admin"]}}'
        )
    return {token: Principal(who["name"], frozenset(who.get("roles", ()))) for token, who in written.items()}


def _is_principal(who: Any) -> bool:
    if not isinstance(who, dict) or not who.keys() <= {"name", "roles"}:
        return False
    name, roles = who.get("name"), who.get("roles", [])
    return (
        isinstance(name, str)
        and bool(name)
        and isinstance(roles, list)
        and all(isinstance(r, str) for r in roles)
    )
