"""Runs dubbo_calls.py in a network namespace that has only loopback.

Dubbo for Java listens on every interface, and registers the first address that is not loopback. The namespace also has
its own process IDs, so that no JVM outlives the tests.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.tools import PEERS

pytestmark = [
    pytest.mark.integration,
    pytest.mark.peers,
    pytest.mark.linux(reason="needs network namespaces"),
]

ROOT = Path(__file__).parents[2]
ISOLATED = [
    *("unshare", "--map-root-user", "--net", "--uts", "--pid", "--kill-child"),
    *("sh", "-c", 'ip link set lo up && hostname localhost && exec "$@"', "sh"),
]
TIME_LIMIT_S = 600


def run_isolated(*command: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [*ISOLATED, *command], cwd=ROOT, capture_output=True, text=True, timeout=TIME_LIMIT_S, check=False
    )


@pytest.mark.time_limit(TIME_LIMIT_S + 30)
def test_rpcfw_and_dubbo_for_java_call_each_other(tmp_path: Path) -> None:
    if not (PEERS / "dubbo/classes").exists():
        pytest.fail("the Java program has not been built; run `make peers`", pytrace=False)
    probe = run_isolated("true")
    if probe.returncode:
        advice = "Allow unprivileged user namespaces, or in a container, the system call unshare"
        pytest.fail(f"cannot create a network namespace for Dubbo: {probe.stderr}{advice}", pytrace=False)
    options = ["-v", "-p", "no:cacheprovider", f"--basetemp={tmp_path}"]
    done = run_isolated(sys.executable, "-m", "pytest", *options, "tests/peers/dubbo_calls.py")
    print(done.stdout, done.stderr)  # pytest shows this after a failure, or with -rP
    assert done.returncode == 0, "a test in dubbo_calls.py failed; see the captured output"
