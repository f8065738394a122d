"""Errors of Redis and of the connection to it, as sentences that say how to fix them."""

from __future__ import annotations

import errno
import re

from redis.asyncio.sentinel import MasterNotFoundError
from redis.exceptions import (
    AuthenticationError,
    InvalidResponse,
    NoPermissionError,
    ReadOnlyError,
    RedisError,
)
from redis.exceptions import ConnectionError as RedisConnectionError

from rpcfw.registry.redis.scripts import channel_of
from rpcfw.registry.remote import StoreUnavailable
from rpcfw.registry.store_connection import connection_problem, system_error

COMMANDS = "+@read +@write +@pubsub +@connection +eval +time"
"""The commands that the user needs, as rules for ``ACL SETUSER``."""
_WHAT = "is it a Redis server, with TLS (rediss://) or not, and does it ask for a certificate (cert=, key=)?"
_IN_SCRIPT = re.compile(r"The user executing the script can't|ACL failure in script")
_COMMAND = re.compile(r"\brun (this|the) ")
_CHANNEL = re.compile(r"\b(access|publish)\b.*\bchannel")


class PermissionMissing(StoreUnavailable):
    """The user lacks a permission. The message says which one and how to grant it."""


def is_read_only(error: Exception) -> bool:
    """Whether a replica refused a write. Before Redis 7 a script's error has no code, only this text."""
    return isinstance(error, ReadOnlyError) or "READONLY" in str(error)


def unavailable(name: str, prefix: str, error: RedisError | OSError) -> StoreUnavailable:
    """The exception for an error of the server `name`, whose keys begin with `prefix`."""
    if isinstance(error, NoPermissionError) or _IN_SCRIPT.search(str(error)):
        return forbidden(name, prefix, str(error))
    return StoreUnavailable(f"redis at {name}{_trouble(error)}")


def forbidden(name: str, prefix: str, said: str) -> PermissionMissing:
    """The exception for a missing permission: for commands, for the channel or for keys, by Redis's text."""
    if _COMMAND.search(said):
        missing, rule = "commands", COMMANDS
    elif _CHANNEL.search(said):
        missing, rule = "the channel of changes", f"&{channel_of(prefix)}"
    else:
        missing, rule = "the keys", f"~{prefix}:*"
    said = said.removeprefix("ERR ").partition(" script: ")[0].rstrip(".")
    return PermissionMissing(
        f"redis at {name} forbids this user {missing}: {said}; grant it: ACL SETUSER NAME {rule}"
    )


def _trouble(error: RedisError | OSError) -> str:
    if isinstance(error, MasterNotFoundError):
        # After the name, the text has the error of each Sentinel with the repr of its client, which is removed.
        said = re.sub(r"<redis\..*?\)> - ", "", str(error))
        return f": {said[0].lower()}{said[1:]}; check the name (SENTINEL MASTERS) and that the Sentinels run there"
    if is_read_only(error):
        return (
            " is a replica, which takes no changes; name the primary, or Sentinels that know it: "
            "redis://SENTINEL:26379?sentinel=NAME"
        )
    cause = system_error(error)
    if cause is not None:
        lost = cause.errno in (errno.ECONNRESET, errno.EPIPE)
        check = _WHAT if lost else "check that Redis runs and listens exactly there"
        return f" cannot be reached: {connection_problem(cause, check)}"
    if isinstance(error, AuthenticationError):
        return f" refuses this user: {error}; give user and password in the URL: redis://USER:PASSWORD@HOST"
    said = str(error).rstrip(".") or type(error).__name__
    if isinstance(error, RedisConnectionError | InvalidResponse):
        return f": {said[0].lower()}{said[1:]}; {_WHAT}"
    return f": {error or type(error).__name__}"
