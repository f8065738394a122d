"""Makes redis-py's client from the URL of a registry: for one server, or for the primary that Sentinels know.

redis-py does the login, TLS and the search for the primary. The settings here make two things sure in each of its
versions: the name in the server's certificate is verified, and no Sentinel uses up the time of a request. Source:
Redis's "Sentinel client spec".
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Awaitable, Callable, Sequence
from typing import Any
from urllib.parse import SplitResult, parse_qsl, urlencode

from redis.asyncio import ConnectionPool, Redis, Sentinel
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff
from redis.exceptions import RedisError

from rpcfw.registry.remote import split_url
from rpcfw.registry.store_connection import host_and_port

_SENTINEL_PORT = 26379
_UNKNOWN = "primary"
"""Placeholder for the primary's host in a URL. redis-py replaces it by the address from the Sentinels."""
_OF_SENTINELS = frozenset({"sentinel", "sentinel_user", "sentinel_password"})


@dataclasses.dataclass(frozen=True, slots=True)
class Clients:
    """A client of the primary, and one for each Sentinel."""

    name: str
    """The server's address, for messages."""
    redis: Redis
    sentinels: Sequence[Redis] = ()
    find_primary: Callable[[], Awaitable[object]] | None = None
    """Asks the Sentinels for the address of the primary."""

    async def close(self) -> None:
        """Close all connections. May be called again."""
        for client in (self.redis, *self.sentinels):
            with contextlib.suppress(RedisError, OSError):
                await client.aclose()


def open_clients(url: str, timeout_s: float) -> Clients:
    """Make the clients for a URL of `RedisRegistry`. They connect when they are first used. Raises ValueError.

    Args:
        url: see `RedisRegistry`.
        timeout_s: timeout of a request, including the search for the primary.
    """
    parts = split_url(url)
    query = dict(parse_qsl(parts.query, keep_blank_values=True))
    options: dict[str, Any] = {
        # The caller has the timeout: redis-py uses asyncio.wait_for, which loses cancellations before Python 3.12.
        "socket_timeout": None,
        "socket_connect_timeout": timeout_s,
        "retry": Retry(NoBackoff(), 0),
        "decode_responses": False,
    }
    if parts.scheme == "rediss" and "ssl_cert_reqs" not in query:
        options["ssl_check_hostname"] = True  # the default from redis-py 6.0 on
    if "sentinel" not in query:
        return Clients(parts.netloc.rpartition("@")[2], Redis.from_url(url, **options))
    return _by_sentinels(parts, query, options, timeout_s)


def _by_sentinels(
    parts: SplitResult, query: dict[str, str], options: dict[str, Any], timeout_s: float
) -> Clients:
    login, _, hosts = parts.netloc.rpartition("@")
    sentinels = [host_and_port(host, _SENTINEL_PORT) for host in hosts.split(",")]
    rest = urlencode({name: value for name, value in query.items() if name not in _OF_SENTINELS})
    one = parts._replace(netloc=f"{login}@{_UNKNOWN}" if login else _UNKNOWN, query=rest).geturl()
    of_primary = ConnectionPool.from_url(one, **options).connection_kwargs
    tls = {name: value for name, value in of_primary.items() if name.startswith("ssl_")}
    if parts.scheme == "rediss":
        tls["ssl"] = True
    # So that one silent Sentinel leaves time for the others and for the primary.
    share_s = timeout_s / (len(sentinels) + 1)
    found = Sentinel(
        sentinels,
        sentinel_kwargs={
            **tls,
            "username": query.get("sentinel_user"),
            "password": query.get("sentinel_password"),
            "socket_timeout": share_s,
            "socket_connect_timeout": share_s,
            "retry": Retry(NoBackoff(), 0),
        },
    )
    primary = query["sentinel"]
    return Clients(
        f"{primary} (Sentinels {hosts})",
        found.master_for(primary, **{**of_primary, **tls}),
        tuple(found.sentinels),
        lambda: found.discover_master(primary),
    )
