"""`rpcfw registry` accepts the URL that its clients use."""

import pytest
from typer.testing import CliRunner

from rpcfw._cli.main import app
from rpcfw._cli.serve import registry


@pytest.fixture
def started(monkeypatch):
    """Record the addresses of each registry instead of running it."""
    addresses = []
    monkeypatch.setattr(
        registry, "run", lambda listen, _, options, __: addresses.append((*listen, options.advertise))
    )
    return addresses


@pytest.mark.parametrize(
    ("url", "endpoint"),
    [
        ("rpcfw://127.0.0.1:7401?timeout_s=1", "tcp://127.0.0.1:7401"),
        ("rpcfw://[::1]", "tcp://[::1]:7400"),
        ("rpcfw://localhost?cert=own.pem", "tls://localhost:7400?cert=own.pem"),
        ("127.0.0.1:0", "tcp://127.0.0.1:0"),
    ],
)
def test_a_registry_url_becomes_an_endpoint(started, url, endpoint):
    CliRunner().invoke(app, ["registry", "--listen", url, "--advertise", url])
    assert started == [(endpoint, endpoint)]


@pytest.mark.parametrize(
    "url", ["rpcfw://127.0.0.1:1,127.0.0.1:2", "rpcfw://localhost/shop", "rpcfw://localhost:x"]
)
def test_a_url_that_is_not_one_address_is_rejected(started, url):
    result = CliRunner().invoke(app, ["registry", "--listen", url])
    assert (result.exit_code, started) == (2, [])
    assert url in result.stderr
