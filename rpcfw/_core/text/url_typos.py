"""Finds typing errors in a server's URL that a URL parser would accept.

Any text is a valid label, so a second address or a misplaced option would silently become part of one. These checks
read the URL as it was typed, so a percent-encoded character always passes.
"""

import re

_SEPARATORS = {",": "a comma", ";": "a semicolon"}
_ADDRESS = re.compile(r"(?:tcp|tls|udp|grpcs?|unix|mem)://\S+|(?!\d+:)\S+:\d+/?")
"""Matches a server's URL or `host:port`, but not a time such as 10:30."""
# In these two, the group that matches is the separator.
_SECOND_URL = r"([,;\s]) ?\w+://"
_SECOND_ADDRESS = r":\d+/?(\s)\s*\S+:\d|([,;])\s*\S"


def typo_in(url: str) -> str:
    """Return a description of the error in the URL of one server, with its fix, or an empty string."""
    location, _, query = url.partition("?")
    return _typo_in_location(location) or typo_in_options(query)


def typo_in_options(query: str) -> str:
    """Return a description of the error in the query of a URL, with its fix, or an empty string."""
    for option in query.partition("#")[0].split("&"):
        name, _, value = option.partition("=")
        if address := _misplaced_address(option):
            return (
                f"{address} follows the options, which must come last; to give each address its own options, list "
                "separate URLs; in a label, write a comma as %2C, a semicolon as %3B and a space as %20"
            )
        if name != name.strip() or value != value.strip():
            return f"remove the space in {option!r}, or write it as %20 if it is part of a label"
        if value.endswith(","):
            return f"remove the comma at the end of {option!r}, or write it as %2C if it is part of a label"
        # The value itself may be a list of pairs, a path or a URL, as in `subject=CN=a,O=b`.
        if joined := re.search(r"([,;?\s])", name) or re.match(r"[^=/]*([,;?\s])\w+\s*=", value):
            return (
                f"separate options with & in {option!r}, "
                f"or write {joined[1]!r} as %{ord(joined[1]):02X} if it is part of a label"
            )
    return ""


def _typo_in_location(location: str) -> str:
    if re.fullmatch(r"(?!\d+$)[\w.-]+|\[[\w:.%-]+\]", location):
        return f"missing port; expected a URL such as tcp://{location}:7000"
    # A socket's path and an in-memory name may contain any character, so only a second URL is an error there.
    is_free_text = location.startswith(("unix:", "mem:"))
    if found := re.search(_SECOND_URL if is_free_text else _SECOND_ADDRESS, location):
        between = _SEPARATORS.get(found[found.lastindex or 0], "a space")
        return f"several addresses are separated by {between}; list each as a separate string"
    if not is_free_text and (found := re.search(r"[,\s]", location)):
        return "remove the comma" if found[0] == "," else "remove the space"
    return ""


def _misplaced_address(option: str) -> str:
    """Return the server address in an option such as `zone=eu,10.0.0.2:7000`, or an empty string if there is none."""
    first, *items = re.split(r"[,;\s]+", option)
    name, _, value = first.partition("=")
    name = name.partition("?")[0]
    if _ADDRESS.fullmatch(name):
        return name
    # A label can itself be a list of addresses, as in `peers=a:1,b:2`.
    is_list = _ADDRESS.fullmatch(value)
    for item in items:
        address, has_options, _ = item.partition("?")
        if _ADDRESS.fullmatch(address) and (has_options or not is_list):
            return address
    return ""
