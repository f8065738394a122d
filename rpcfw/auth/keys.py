"""Keys for JSON Web Tokens, read from PEM, JSON Web Keys or secrets.

Each key is only used with the algorithms that fit it, whatever algorithm a token names.
"""

from __future__ import annotations

import dataclasses
import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

import jwt

Key = str | bytes | Mapping[str, Any]
"""The text of a PEM file or a JSON Web Key Set, a secret, or a dict of these by key id."""

ASYMMETRIC: Final = frozenset(
    ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "ES256K", "EdDSA"]
)
SYMMETRIC: Final = frozenset({"HS256", "HS384", "HS512"})

_PEM = re.compile(r"-----BEGIN ([A-Z0-9 ]+)-----.*?-----END \1-----", re.DOTALL)


@dataclasses.dataclass(frozen=True, slots=True)
class VerifyingKey:
    """A key with its algorithms.

    Attributes:
        id: the id in tokens; None if the key has none.
        key: in the form that PyJWT takes.
        algorithms: those that fit the key.
    """

    id: str | None
    key: Any
    algorithms: tuple[str, ...]


def check_algorithms(algorithms: Sequence[str]) -> tuple[str, ...]:
    """Refuse algorithms that are not safe. Raises ValueError."""
    if isinstance(algorithms, str):
        raise TypeError(f'algorithms={algorithms!r} is one text: write algorithms=["{algorithms}"]')
    chosen = frozenset(algorithms)
    if not chosen or not (chosen <= ASYMMETRIC or chosen <= SYMMETRIC):
        raise ValueError(
            f"algorithms={[*algorithms]!r} must be one or more of {', '.join(sorted(ASYMMETRIC))}, or of "
            f"{', '.join(sorted(SYMMETRIC))}: with both kinds a public key could pass for a secret"
        )
    return tuple(algorithms)


def read_keys(given: Key, algorithms: Sequence[str]) -> list[VerifyingKey]:
    """The keys that fit one of the algorithms. Raises ValueError if there is none, with a text that quotes no key."""
    found = [*_keys_in(given, algorithms)]
    if not found:
        raise ValueError(
            f"there is no key for {' or '.join(algorithms)}: give a public key as PEM, a JSON Web Key Set, or for "
            "HS256 a secret of at least 32 bytes; the key of a file as pathlib.Path(...)"
        )
    return found


def _keys_in(given: Key, algorithms: Sequence[str]) -> Iterator[VerifyingKey]:
    if not isinstance(given, Mapping):
        text = given.decode("latin-1") if isinstance(given, bytes) else given
        blocks = [match.group() for match in _PEM.finditer(text)]
        if blocks:
            for block in blocks:
                yield from _bound(None, block, algorithms)
            return
        if not text.lstrip().startswith("{"):
            yield from _bound(None, given, algorithms)
            return
        try:
            given = json.loads(text)
        except ValueError:
            raise ValueError("a key set begins like JSON, but is not valid JSON") from None
        if not isinstance(given, Mapping):
            return
    if isinstance(given.get("keys"), list):
        for each in given["keys"]:
            if isinstance(each, Mapping) and each.get("use", "sig") == "sig":
                yield from _bound(each.get("kid"), each, algorithms)
    elif "kty" in given:
        yield from _bound(given.get("kid"), given, algorithms)
    else:
        for name, each in given.items():
            yield from _bound(name, each, algorithms)


def _bound(name: Any, given: Key, algorithms: Iterable[str]) -> Iterator[VerifyingKey]:
    """The key with the algorithms that fit it; nothing if there are none."""
    loaded: Any = None
    fitting = []
    for algorithm in algorithms:
        if isinstance(given, Mapping) and given.get("alg", algorithm) != algorithm:
            continue
        kind = jwt.get_algorithm_by_name(algorithm)
        try:
            key = kind.prepare_key(kind.from_jwk(dict(given)) if isinstance(given, Mapping) else given)
        except (jwt.PyJWTError, TypeError, ValueError, KeyError):
            continue
        if problem := kind.check_key_length(key):
            raise ValueError(problem)
        loaded = key.public_key() if hasattr(key, "public_key") else key
        fitting.append(algorithm)
    if fitting:
        yield VerifyingKey(name if isinstance(name, str) else None, loaded, tuple(fitting))
