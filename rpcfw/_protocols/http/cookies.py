"""`set_cookie`, which adds a Set-Cookie header to the response."""

import datetime
import email.utils
import http.cookies
import re
from typing import Final, Literal

from rpcfw._core.runtime.clock import wall_clock
from rpcfw._protocols.http.context import set_response

_NAME: Final = re.compile(r"[0-9A-Za-z!#$%&'*+.^_`|~-]+")
_VALUE: Final = re.compile(r"[ -~\xa0-\xff]*")
"""The characters that `http.cookies` can quote and read again."""
_ATTRIBUTE: Final = re.compile(r"[ -:<-~]*")
"""Printable ASCII without the semicolon, which would start another attribute."""


def set_cookie(  # noqa: PLR0913  # one parameter per attribute
    key: str,
    value: str = "",
    *,
    max_age: int | None = None,
    expires: datetime.datetime | int | None = None,
    path: str | None = "/",
    domain: str | None = None,
    secure: bool = False,
    httponly: bool = False,
    samesite: Literal["lax", "strict", "none"] | None = "lax",
) -> None:
    """Set a cookie in the response to the current call. If the call fails, the cookie is not sent.

    The value is quoted if necessary, and `Request.cookies` returns it unchanged. The names and defaults of the
    arguments are those of Starlette.

    Args:
        key: The name of the cookie.
        value: Printable Latin-1 text. Encode any other text with `urllib.parse.quote`.
        max_age: The lifetime in seconds. Pass 0 to delete the cookie.
        expires: The end of the lifetime, with a time zone, or as a number of seconds from now.
        path: The paths for which the browser sends the cookie.
        domain: The domain whose hosts receive the cookie. Defaults to the requested host only.
        secure: Whether the browser only sends the cookie over HTTPS.
        httponly: Whether the cookie is hidden from JavaScript.
        samesite: Whether the browser sends the cookie in requests from other sites.

    Raises:
        LookupError: Called outside a handler.
        ValueError: An argument cannot be sent in a cookie.

    Example:
        ```python
        rpcfw.http.set_cookie("session", token, max_age=3600, secure=True, httponly=True)
        ```
    """
    if not _NAME.fullmatch(key):
        raise ValueError(f"invalid cookie name {key!r}; use letters, digits, '-' and '_'")
    value = str(value)
    if not _VALUE.fullmatch(value):  # the value may be a secret, so the message omits it
        raise ValueError(
            f"the cookie {key!r} has a control character or one outside Latin-1; encode it with urllib.parse.quote()"
        )
    if samesite is not None and samesite.lower() not in ("lax", "strict", "none"):
        raise ValueError(f"samesite must be 'lax', 'strict', 'none' or None, got {samesite!r}")
    _, quoted = http.cookies.SimpleCookie().value_encode(value)
    parts = [f"{key}={quoted}"]
    attributes = {
        "Max-Age": None if max_age is None else str(int(max_age)),
        "Expires": None if expires is None else _http_date(expires),
        "Path": path,
        "Domain": domain,
        "SameSite": samesite,
    }
    for name, text in attributes.items():
        if not _ATTRIBUTE.fullmatch(text or ""):
            raise ValueError(
                f"the {name.lower()} of a cookie must be ASCII without a semicolon, got {text!r}"
            )
        if text:
            parts.append(f"{name}={text}")
    parts += [flag for flag, is_set in (("Secure", secure), ("HttpOnly", httponly)) if is_set]
    set_response(headers={"set-cookie": "; ".join(parts)})


def _http_date(moment: datetime.datetime | int) -> str:
    if isinstance(moment, int):
        return email.utils.formatdate(wall_clock() + moment, usegmt=True)
    if not isinstance(moment, datetime.datetime) or moment.utcoffset() is None:
        raise ValueError(
            f"expires must be a datetime with a time zone, or a number of seconds, got {moment!r}"
        )
    return email.utils.formatdate(moment.timestamp(), usegmt=True)
