"""Fixtures: certificates, and a link harness for each transport."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio
import trustme

from rpcfw._core.endpoint import Endpoint
from rpcfw.transport import MemoryTransport, TcpTransport, TlsConfig, TlsTransport, Transport, UnixTransport
from tests.seed import seeded_rng
from tests.transport.issue import write_certificate
from tests.transport.recorder import LinkHarness, Meet


@pytest.fixture
def rng() -> random.Random:
    return seeded_rng()


@pytest.fixture(scope="session")
def authority() -> trustme.CA:
    return trustme.CA()


@pytest.fixture(scope="session")
def both_sides(authority: trustme.CA, tmp_path_factory: pytest.TempPathFactory) -> TlsConfig:
    """A certificate for this host that serves as server's and as client's, and the root that signed it."""
    return write_certificate(authority, tmp_path_factory.mktemp("tls"), "localhost", "127.0.0.1", "::1")


@pytest_asyncio.fixture
async def meet() -> AsyncIterator[Meet]:
    """Yield a factory for link harnesses that are closed after the test."""
    meetings: list[LinkHarness] = []

    def make(transport: Transport, url: str) -> LinkHarness:
        meetings.append(LinkHarness(transport, Endpoint.parse(url)))
        return meetings[-1]

    yield make
    for link_harness in meetings:
        await link_harness.close()


@pytest.fixture(params=["tcp", "unix", "tls", "mem"])
def link_harness(
    request: pytest.FixtureRequest,
    meet: Meet,
    both_sides: TlsConfig,
    tmp_path: Path,
) -> LinkHarness:
    """Provide a link harness for each transport in turn."""
    if request.param == "tcp":
        return meet(TcpTransport(), "tcp://127.0.0.1:0")
    if request.param == "unix":
        return meet(UnixTransport(), f"unix://{tmp_path}/s")
    if request.param == "tls":
        return meet(TlsTransport(both_sides), "tls://127.0.0.1:0")
    return meet(MemoryTransport(), "mem://shop")
