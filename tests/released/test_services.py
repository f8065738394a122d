"""The services that rpcfw itself brings understand clients and servers of a release, and are understood by them."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from rpcfw._core.interface import compare_all, service_schema, spec_of
from rpcfw._core.reflection import Reflection
from rpcfw.health import Health
from rpcfw.naming import NameService
from rpcfw.naming.replicated.contract import RegistryLeader
from rpcfw.raft import Admin
from rpcfw.raft.contract import Peer
from rpcfw.raft.services.replica import Replica
from rpcfw.telemetry.statistics import StatisticsService
from rpcfw.transactions._branches import branches_of
from tests.released.releases import RELEASES

SERVICES = (
    *(Health, NameService, Reflection, StatisticsService),
    *(Peer, Admin, Replica, RegistryLeader, branches_of("shop.Stock")),
)


@pytest.mark.parametrize("release", RELEASES, ids=lambda release: release.name)
def test_no_change_of_a_built_in_service_breaks_the_release(release: Path) -> None:
    released = json.loads((release / "stored" / "services_of_rpcfw.json").read_text())["services"]
    today = [service_schema(spec_of(service)) for service in SERVICES]
    assert not [change.message for change in compare_all(released, today) if change.breaking]
