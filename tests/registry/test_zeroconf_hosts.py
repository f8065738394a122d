"""`zeroconf://all` between two hosts whose addresses change. Each host is a network namespace."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.registry.zeroconf_hosts import SCENARIOS

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_in_network_namespaces(scenario: str) -> None:
    isolated = ["unshare", "--map-root-user", "--net", "--pid", "--kill-child"]
    command = [*isolated, sys.executable, "-m", "tests.registry.zeroconf_hosts", scenario]
    root = Path(__file__).parents[2]
    done = subprocess.run(command, cwd=root, capture_output=True, text=True, timeout=170, check=False)
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr
