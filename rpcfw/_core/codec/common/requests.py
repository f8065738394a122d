"""Tells a conversion that its value belongs to a request, for which some rules are stricter.

Requests, results and stored data share their converters. A result may be a dict with further keys, or a database row
that breaks a constraint, but an argument may not.
"""

from contextvars import ContextVar

from rpcfw._core.codec.common.functions import Convert

_in_request = ContextVar("rpcfw_in_request", default=False)


def for_requests(convert: Convert) -> Convert:
    """Wrap a conversion so that `in_request` is true while it runs."""

    def convert_request(value: object) -> object:
        previous = _in_request.set(True)
        try:
            return convert(value)
        finally:
            _in_request.reset(previous)

    return convert_request


def in_request() -> bool:
    """Return whether the current conversion is for the arguments of a call, or for an item of a client stream."""
    return _in_request.get()
