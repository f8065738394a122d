"""Translates Redis errors and connection errors into actionable messages."""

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
"""The command permissions that the Redis user requires, in ``ACL SETUSER`` syntax."""
_HINT = "check that the server is Redis, and check the TLS (rediss://) and client certificate (cert=, key=) options"
# A permission error inside a Lua script is not a `NoPermissionError`, and can only be recognized by its text.
_DENIED_IN_SCRIPT = re.compile(r"The user executing the script can't|ACL failure in script")
_COMMAND_DENIED = re.compile(r"\brun (this|the) ")
_CHANNEL_DENIED = re.compile(r"\b(access|publish)\b.*\bchannel")


class PermissionMissing(StoreUnavailable):
    """Raised when the Redis user lacks a permission. The message explains how to grant it."""


def is_read_only(error: Exception) -> bool:
    """Return whether the error was caused by writing to a read-only Redis replica."""
    # Before Redis 7, script errors can only be identified by their text.
    return isinstance(error, ReadOnlyError) or "READONLY" in str(error)


def unavailable(name: str, prefix: str, error: RedisError | OSError, keys: str = "") -> StoreUnavailable:
    """Convert an error from the Redis server `name` to `StoreUnavailable`.

    The key prefix, or the pattern `keys`, is used to suggest a fix for permission errors.
    """
    if isinstance(error, NoPermissionError) or _DENIED_IN_SCRIPT.search(str(error)):
        return forbidden(name, prefix, str(error), keys)
    return StoreUnavailable(f"redis at {name}{_describe(error)}")


def forbidden(name: str, prefix: str, message: str, keys: str = "") -> PermissionMissing:
    """Create the exception for a missing command, channel or key permission, based on the Redis error message."""
    if _COMMAND_DENIED.search(message):
        missing, rule = "commands", COMMANDS
    elif _CHANNEL_DENIED.search(message):
        missing, rule = "the changes channel", f"&{channel_of(prefix)}"
    else:
        missing, rule = "the keys", f"~{keys}" if keys else f"~{prefix}:*"
    # Redis appends " script: " and the script's hash to an error in a script. That part does not help the user.
    message = message.removeprefix("ERR ").partition(" script: ")[0].rstrip(".")
    return PermissionMissing(
        f"redis at {name} denied access to {missing}: {message}; grant access with: ACL SETUSER NAME {rule}"
    )


def _describe(error: RedisError | OSError) -> str:
    if isinstance(error, MasterNotFoundError):
        # The message lists each Sentinel's error with the repr of its client. Strip the reprs.
        message = re.sub(r"<redis\..*?\)> - ", "", str(error))
        return (
            f": {message[0].lower()}{message[1:]}; "
            "check the primary's name with SENTINEL MASTERS, and check that the Sentinels are running"
        )
    if is_read_only(error):
        return (
            " is a read-only replica; connect to the primary or its Sentinels: "
            "redis://SENTINEL:26379?sentinel=NAME"
        )
    cause = system_error(error)
    if cause is not None:
        # A server that accepts the connection and then drops it is running, but may require other TLS settings.
        lost = cause.errno in (errno.ECONNRESET, errno.EPIPE)
        check = _HINT if lost else "check that Redis is running and listening on that address"
        return f" cannot be reached: {connection_problem(cause, check)}"
    if isinstance(error, AuthenticationError):
        return f" rejected the credentials: {error}; add the user and password to the URL: redis://USER:PASSWORD@HOST"
    message = str(error).rstrip(".") or type(error).__name__
    if isinstance(error, RedisConnectionError | InvalidResponse):
        return f": {message[0].lower()}{message[1:]}; {_HINT}"
    return f": {error or type(error).__name__}"
