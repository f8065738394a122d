"""Fixtures: a harness for each transport, and a server with a client and a stub."""

from __future__ import annotations

import dataclasses
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio
import trustme

from rpcfw import Client, Server, TlsConfig
from tests.support.contract import Contract, Service
from tests.support.harness import SCHEMES, Harness


@dataclasses.dataclass
class Served:
    """The contract being served: its stub, the server, the client, and the implementation itself."""

    stub: Contract
    server: Server
    client: Client
    service: Service


@pytest.fixture(scope="session")
def mutual_tls(tmp_path_factory: pytest.TempPathFactory) -> TlsConfig:
    """Return a mutual TLS configuration with one certificate for both sides."""
    folder = tmp_path_factory.mktemp("tls")
    authority = trustme.CA()
    issued = authority.issue_cert("localhost", "127.0.0.1", common_name="both sides")
    certificate, ca = folder / "cert.pem", folder / "ca.pem"
    issued.private_key_and_cert_chain_pem.write_to_path(str(certificate))
    authority.cert_pem.write_to_path(str(ca))
    return TlsConfig(certificate=certificate, ca=ca, require_client_certificate=True)


@pytest_asyncio.fixture(params=SCHEMES)
async def harness(
    request: pytest.FixtureRequest, tmp_path: Path, mutual_tls: TlsConfig
) -> AsyncIterator[Harness]:
    """Yield a harness for each transport."""
    harness = Harness(request.param, tmp_path, mutual_tls)
    yield harness
    await harness.close()


@pytest_asyncio.fixture
async def tcp_harness() -> AsyncIterator[Harness]:
    """Yield a TCP harness, for tests that do not depend on the transport."""
    harness = Harness("tcp")
    yield harness
    await harness.close()


@pytest_asyncio.fixture
async def served(harness: Harness) -> Served:
    """The contract, served and called with the standard limits and options."""
    service = Service()
    server = await harness.serve(service)
    client = harness.connect(server)
    return Served(client.stub(Contract), server, client, service)
