"""Converts between the two forms in which users type an address: ``host:port`` and a URL."""

import re

DEFAULT_ENDPOINT = "tcp://127.0.0.1:7000"
HOST_AND_PORT = re.compile(r"(?:[\w.-]+|\[[\w:.%-]+\]):\d+")


def as_url(address: str, scheme: str = "tcp") -> str:
    """Add a scheme to ``host:port``, or to a comma-separated list of these. Return other text unchanged."""
    is_bare = all(map(HOST_AND_PORT.fullmatch, address.partition("?")[0].split(",")))
    return f"{scheme}://{address}" if is_bare else address


def as_host_and_port(address: str) -> str:
    """Return the ``host:port`` in the URL of the probes or the metrics page. Return other text unchanged."""
    found = re.fullmatch(rf"(?:http|tcp)://({HOST_AND_PORT.pattern})(/(livez|readyz|metrics)?)?", address)
    return found[1] if found else address
