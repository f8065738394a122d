"""Downloads a JSON Web Key Set (RFC 7517), and finds its URL in the metadata of an issuer. Requires aiohttp."""

import asyncio
import json
import os
import ssl
from typing import Any, Final

from rpcfw._core.endpoint import is_loopback
from rpcfw._core.text.logs import get_logger
from rpcfw._core.text.pem_files import client_context, pem_problem
from rpcfw.errors import Code, RpcError

try:
    import aiohttp
    from yarl import URL
except ModuleNotFoundError as error:
    raise ImportError(
        "downloading keys requires aiohttp: pip install 'rpcfw[jwt]'", name="aiohttp"
    ) from error

_TIMEOUT_S: Final = 5.0
"""The time limit for one attempt, including discovery and redirects."""
_MAX_BYTES: Final = 512 * 1024
_MAX_KEYS: Final = 100
_MAX_REDIRECTS: Final = 3
# Compression is neither requested nor decoded, so that a small response cannot expand beyond `_MAX_BYTES`.
_HEADERS: Final = {"accept": "application/json, application/jwk-set+json", "accept-encoding": "identity"}


class _NoDocument(ValueError):
    """Raised if a server works, but has no JSON object at a URL."""


class KeyDownload:
    """Fetches the signing keys of an identity provider.

    Args:
        url: The URL of the key set, or of the issuer.
        ca: The certificates to trust instead of the system's.
        is_issuer: Whether `url` is an issuer, whose metadata names the key set.
        allow_http: Whether ``http://`` is allowed for any host, instead of only on loopback.
    """

    def __init__(
        self,
        url: str,
        ca: str | os.PathLike[str] | ssl.SSLContext | None,
        *,
        is_issuer: bool = False,
        allow_http: bool = False,
    ) -> None:
        self._allows_http = allow_http
        self._url = self._checked(URL(url))
        self._issuer = url if is_issuer else ""
        try:
            self._tls = ca if isinstance(ca, ssl.SSLContext) else client_context(ca)
        except OSError as error:
            cause = pem_problem(str(ca)) or error
            raise ValueError(f"ca must be a file with PEM certificates, got {ca!r}: {cause}") from None
        if not self._tls.check_hostname:
            raise ValueError("ca must verify certificates and host names; use ssl.create_default_context()")

    async def fetch(self) -> dict[str, Any]:
        """Return the key set. The cause of an error is only logged, because unauthenticated callers see the error."""
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                return {"keys": await self._keys()}
        except (aiohttp.ClientError, OSError, ValueError, RecursionError) as error:
            # aiohttp's `message` omits the URL, which may hold credentials. TimeoutError is an OSError without any
            # text.
            cause = str(getattr(error, "message", error)) or f"no complete response within {_TIMEOUT_S:g} s"
            get_logger("rpcfw.auth").warning("cannot get keys from %s: %.500r", _shown(self._url), cause)
            raise RpcError(Code.UNAVAILABLE, "the identity provider is unavailable") from error

    async def _keys(self) -> list[Any]:
        _, document = await self._get(await self._discover() if self._issuer else self._url)
        if not isinstance(keys := document.get("keys"), list) or len(keys) > _MAX_KEYS:
            raise ValueError(f"expected a JSON Web Key Set with at most {_MAX_KEYS} keys")
        # Anyone can sign with a key whose private part, "d", is published.
        public = [key for key in keys if isinstance(key, dict) and "d" not in key]
        # "key_ops" optionally lists the permitted uses of a key. Without it, the key may be used for verification.
        return [key for key in public if "verify" in str(key.get("key_ops") or "verify")]

    async def _discover(self) -> URL:
        """Return the URL of the issuer's key set, from its OpenID Connect metadata or else its OAuth metadata."""
        path = self._url.raw_path.rstrip("/")
        openid = self._url.with_path(f"{path}/.well-known/openid-configuration", encoded=True)
        # RFC 8414 puts the issuer's path last.
        oauth = self._url.with_path(f"/.well-known/oauth-authorization-server{path}", encoded=True)
        try:
            url, metadata = await self._get(openid)
        except _NoDocument as first:
            try:
                url, metadata = await self._get(oauth)
            except _NoDocument as second:
                raise ValueError(f"{first}, and {second}") from None
        if (issuer := metadata.get("issuer")) != self._issuer:
            raise ValueError(f"its issuer is {issuer!r:.200}, which must be exactly {self._issuer!r}")
        if not isinstance(location := metadata.get("jwks_uri"), str):
            raise ValueError("the discovery document has no jwks_uri")
        return self._checked(URL(location), url)

    async def _get(self, url: URL) -> tuple[URL, dict[str, Any]]:
        """Return the URL after redirects, and the JSON object there."""
        for _ in range(_MAX_REDIRECTS + 1):
            # Only use the environment's proxy (`trust_env`) with HTTPS, because it could change an unencrypted
            # response.
            async with (
                aiohttp.ClientSession(trust_env=url.scheme == "https", auto_decompress=False) as session,
                session.get(url, headers=_HEADERS, ssl=self._tls, allow_redirects=False) as response,
            ):
                if response.status in (301, 302, 303, 307, 308):
                    url = self._checked(url.join(URL(response.headers.get("location", ""))), url)
                    continue
                if response.status != 200:
                    is_outage = response.status == 429 or response.status >= 500
                    error = ValueError if is_outage else _NoDocument
                    raise error(f"{_shown(url)} answered with the status {response.status}")
                body = bytearray()
                async for chunk in response.content.iter_any():
                    if len(body) + len(chunk) > _MAX_BYTES:
                        raise ValueError(f"the response is larger than {_MAX_BYTES:,} bytes")
                    body += chunk
            if not (text := body.decode("utf-8-sig", "replace").lstrip()).startswith("{"):
                raise _NoDocument(f"{_shown(url)} did not answer with a JSON object")
            return url, json.loads(text)
        raise ValueError(f"more than {_MAX_REDIRECTS} redirects")

    def _checked(self, url: URL, referrer: URL | None = None) -> URL:
        """Return a URL if it uses HTTPS, or if plain HTTP is allowed for it and no HTTPS response has led to it."""
        if url.host and url.scheme == "https":
            return url
        problem = f"keys must come from an https:// URL, got {_shown(url)!r}"
        if not url.host or url.scheme != "http" or (referrer is not None and referrer.scheme == "https"):
            raise ValueError(problem)
        if not (self._allows_http or is_loopback(url.host)):
            raise ValueError(f"{problem}; if it is inside a private network, pass allow_http=True")
        return url


def _shown(url: URL) -> str:
    return str((url.with_user(None) if url.host else url).with_query(None))
