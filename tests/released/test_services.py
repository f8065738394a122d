"""The built-in services stay compatible with the clients and servers of the latest release."""

from __future__ import annotations

import json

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
from tests.released.releases import LATEST

SERVICES = (
    *(Health, NameService, Reflection, StatisticsService),
    *(Peer, Admin, Replica, RegistryLeader, branches_of("shop.Stock")),
)
NEVER_CALLED: set[str] = set()
"""The methods that the latest release serves, but never calls on the current version. They may be removed."""


def test_no_change_of_a_built_in_service_breaks_the_release() -> None:
    released = json.loads((LATEST / "stored" / "services_of_rpcfw.json").read_text())["services"]
    today = [service_schema(spec_of(service)) for service in SERVICES]
    breaking = [change.message for change in compare_all(released, today) if change.breaking]
    assert not [message for message in breaking if message.partition(":")[0] not in NEVER_CALLED]
