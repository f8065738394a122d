"""Shows which requests take the compiled path."""

import pytest

from rpcfw._core import speedups
from rpcfw._protocols.http.connection import Http1Connection

IS_COMPILED = speedups.FORM == "compiled"


@pytest.fixture
def parsed_in_python(monkeypatch):
    """The verb and path of each request that httptools has parsed for a client."""
    requests, begin = [], Http1Connection._begin

    def recording(connection, exchange):
        requests.append(f"{exchange.method} {exchange.path}")
        begin(connection, exchange)

    monkeypatch.setattr(Http1Connection, "_begin", recording)
    return requests
