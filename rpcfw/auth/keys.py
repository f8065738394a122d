"""Loads JSON Web Token verification keys from PEM, X.509 certificates, JSON Web Keys or secrets.

Each key is used only with compatible algorithms, regardless of the algorithm in the token's header.
"""

import base64
import contextlib
import dataclasses
import json
import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

import jwt
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from rpcfw._core.text.logs import get_logger
from rpcfw._core.text.text_input import TextError, hint_at, text_of

logger = get_logger("rpcfw.auth")

Key = str | bytes | Mapping[str, Any]
"""Key material for verifying tokens: PEM text, a JSON Web Key Set, a secret, or a dict that maps key IDs to keys."""

ASYMMETRIC: Final = frozenset(
    ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "ES256K", "EdDSA"]
)
SYMMETRIC: Final = frozenset({"HS256", "HS384", "HS512"})

_PEM = re.compile(r"-----BEGIN ([A-Z0-9 ]+)-----.*?-----END \1-----", re.DOTALL)
_CERTIFICATE: Final = "-----BEGIN CERTIFICATE-----"
_UNUSABLE: Final = (jwt.PyJWTError, UnsupportedAlgorithm, TypeError, ValueError, LookupError, AttributeError)
"""The exceptions that PyJWT and cryptography raise for a malformed key or one of another type."""


@dataclasses.dataclass(frozen=True, slots=True)
class VerifyingKey:
    """A verification key, prepared for each algorithm that it can be used with.

    Attributes:
        id: The key ID, or None if the key has none.
        by_algorithm: The key in the form that PyJWT accepts, for each compatible algorithm.
        issuer: The only issuer that may use the key, from a JSON Web Key's ``issuer`` member, or None for any.
    """

    id: str | None
    by_algorithm: Mapping[str, Any]
    issuer: str | None = None

    def is_for_issuer_of(self, claims: Mapping[str, Any]) -> bool:
        """Return whether a token's issuer may use this key. Microsoft Entra has one key set for all its tenants."""
        if self.issuer is None:
            return True
        tenant = str(claims.get("tid"))
        names = [claims.get("iss")]
        # A key that Entra publishes for a tenant's version 2.0 issuer also signs its version 1.0 tokens.
        if f"https://sts.windows.net/{tenant}/" in names:
            names.append(f"https://login.microsoftonline.com/{tenant}/v2.0")
        return self.issuer.replace("{tenantid}", tenant) in names


def check_algorithms(algorithms: Sequence[str]) -> tuple[str, ...]:
    """Validate the algorithms and return them as a tuple. Raises ValueError if they are unsafe."""
    if isinstance(algorithms, str):
        raise TypeError(f'algorithms must be a list, not a string; use algorithms=["{algorithms}"] instead')
    chosen = frozenset(algorithms)
    if not chosen or not (chosen <= ASYMMETRIC or chosen <= SYMMETRIC):
        raise ValueError(
            f"algorithms must be either all asymmetric ({', '.join(sorted(ASYMMETRIC))}) or all symmetric "
            f"({', '.join(sorted(SYMMETRIC))}), got {[*algorithms]!r}; mixing both kinds would allow a public key "
            "to be used as a secret"
        )
    return tuple(algorithms)


def read_keys(given: Key, algorithms: Sequence[str]) -> list[VerifyingKey]:
    """Return the keys that are compatible with at least one of the algorithms.

    Unusable keys in a key set are ignored (RFC 7517, section 5). Raises ValueError if there is no usable key. The error
    message never includes key material.
    """
    entries = _entries(given)
    found: list[VerifyingKey] = []
    length_errors: list[str] = []
    for name, entry in entries:
        key, length_error = _load_key(name if isinstance(name, str) else None, entry, algorithms)
        if key:
            found.append(key)
        if length_error:
            length_errors.append(length_error if name is None else f"key {name!r}: {length_error}")
    # One short key must not disable the others in a set. A single key is rejected even if it is only too short for
    # some of the algorithms. For example, 32 bytes are enough for HS256, but not for HS512.
    if length_errors and (not found or len(entries) == 1):
        raise ValueError(length_errors[0])
    if not found and any(isinstance(entry, Mapping) for _, entry in entries):
        raise ValueError(
            f"no usable key for {' or '.join(algorithms)}: every JSON Web Key in the set is malformed or uses "
            "another algorithm"
        )
    if not found:
        raise ValueError(
            f"no usable key for {' or '.join(algorithms)}; expected a PEM public key, a PEM certificate, a JSON Web "
            "Key Set or an HS256 secret of at least 32 bytes. To read keys from a file, pass a pathlib.Path"
        )
    for length_error in length_errors:
        logger.warning("ignoring a key that is too short: %s", length_error)
    return found


def read_key_file(data: bytes, algorithms: Sequence[str]) -> list[VerifyingKey]:
    """Parse the contents of a key file. Raises ValueError if the file contains no usable key."""
    raw = data.removesuffix(b"\n").removesuffix(b"\r")
    try:
        text = text_of(data).strip()
    except TextError:  # a binary secret or certificate
        return read_keys(raw if algorithms[0] in SYMMETRIC else data, algorithms)
    if not text:
        raise ValueError("the file is empty")
    keys = read_keys(text, algorithms)
    if algorithms[0] in SYMMETRIC and text.encode() != raw and not text.startswith("{"):
        # Decoding or stripping has changed the secret, but the issuer may sign with the file's exact bytes, so accept
        # both forms. Text that starts with a brace is a JSON key set, not a secret.
        with contextlib.suppress(ValueError):
            keys += read_keys(raw, algorithms)
    return keys


def _entries(given: Any) -> list[tuple[Any, Any]]:
    """Return the keys in a key set as a list of `(key_id, key)` tuples."""
    if isinstance(given, str | bytes):
        text = _text(given)
        if blocks := [match.group() for match in _PEM.finditer(text)]:
            return [(None, block) for block in _without_issuers(blocks)]
        # Text that does not look like a JSON Web Key, which always has a key type ("kty"), is used as it is.
        if not text.lstrip().startswith("{") and '"kty"' not in text:
            return [(None, given)]
        try:
            given = json.loads(text)
        except json.JSONDecodeError as error:
            where = f"line {error.lineno}: {error.msg}{hint_at(text, error.pos)}"
            raise ValueError(f"the key set is not valid JSON: {where}") from None
    if not isinstance(given, Mapping):
        raise ValueError(f"keys must be str, bytes or a dict, not {type(given).__name__}")
    if isinstance(given.get("keys"), list):
        return [
            (each.get("kid"), each)
            for each in given["keys"]
            if isinstance(each, Mapping) and each.get("use", "sig") == "sig"
        ]
    return [(given.get("kid"), given)] if "kty" in given else [*given.items()]


def _text(given: str | bytes) -> str:
    """Decode key material. Returns an empty string for a binary secret or certificate."""
    if isinstance(given, str):
        return given
    try:
        return text_of(given)
    except TextError:
        # Public keys with a stray byte in another encoding must not pass as a binary secret.
        if b"-----BEGIN " in given or b'"kty"' in given:
            raise
        return ""


def _without_issuers(blocks: Sequence[str]) -> list[str]:
    """Remove CA certificates from certificate chains, because their keys sign certificates and not tokens."""
    certificates: dict[str, x509.Certificate] = {}
    for block in blocks:
        with contextlib.suppress(ValueError):
            certificates[block] = x509.load_pem_x509_certificate(block.encode())
    issuers = {each.issuer for each in certificates.values() if each.issuer != each.subject}
    return [
        block for block in blocks if block not in certificates or certificates[block].subject not in issuers
    ]


def _certified_key(given: Any) -> Any:
    """Extract the public key from an X.509 certificate, in PEM format.

    If the argument is not a certificate, it is returned unchanged.
    """
    try:
        if isinstance(given, Mapping):
            # A JSON Web Key with an RSA modulus ("n") or a curve point ("x") does not need its certificates ("x5c").
            if "n" in given or "x" in given:
                return given
            certificate = x509.load_der_x509_certificate(base64.b64decode(given["x5c"][0]))
        elif _CERTIFICATE in (text := _text(given)):
            certificate = x509.load_pem_x509_certificate(text.encode())
        else:
            certificate = x509.load_der_x509_certificate(given)
        return certificate.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    except _UNUSABLE:
        return given


def _load_key(name: str | None, given: Any, algorithms: Sequence[str]) -> tuple[VerifyingKey | None, str]:
    """Load a JWT verification key and determine which of the allowed algorithms it supports.

    Returns a tuple `(key, error)`. `key` is None if the key is unusable. `error` is PyJWT's error message if the key is
    too short, and an empty string otherwise.
    """
    by_algorithm: dict[str, Any] = {}
    length_error = ""
    material = _certified_key(given)
    for algorithm in algorithms:
        if isinstance(given, Mapping) and given.get("alg", algorithm) != algorithm:
            continue
        kind = jwt.get_algorithm_by_name(algorithm)
        try:
            key = kind.prepare_key(
                kind.from_jwk(dict(material)) if isinstance(material, Mapping) else material
            )
        except _UNUSABLE:
            continue
        if too_short := kind.check_key_length(key):
            length_error = too_short
            continue
        # If this is a private key, keep only its public part.
        key = key.public_key() if hasattr(key, "public_key") else key
        by_algorithm[algorithm] = jwt.Key.load(key, algorithm)
    if not by_algorithm:
        return None, length_error
    issuer = None
    if isinstance(given, Mapping) and given.get("issuer"):
        issuer = str(given["issuer"])
    return VerifyingKey(name, by_algorithm, issuer), length_error
