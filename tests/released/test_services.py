"""The services that rpcfw itself brings understand clients and servers of a release, and are understood by them."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from rpcfw._core.interface import compare_all, service_schema, spec_of
from rpcfw._core.reflection import Reflection
from rpcfw.health import Health
from rpcfw.naming import NameService
from tests.released.releases import RELEASES


@pytest.mark.parametrize("release", RELEASES, ids=lambda release: release.name)
def test_no_change_of_health_registry_or_reflection_breaks_the_release(release: Path) -> None:
    released = json.loads((release / "stored" / "services_of_rpcfw.json").read_text())["services"]
    today = [service_schema(spec_of(service)) for service in (Health, NameService, Reflection)]
    assert not [change.message for change in compare_all(released, today) if change.breaking]
