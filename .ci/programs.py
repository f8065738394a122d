"""Check for the programs that integration tests or benchmarks start: ``programs.py tests|benchmark``.

As root on Debian, the script installs the missing programs. Otherwise it names them and fails.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

PACKAGES = {
    "tests": {
        "curl": "curl",
        "dnsmasq": "dnsmasq-base",
        "etcd": "etcd-server",
        "mariadbd": "mariadb-server-core mariadb-client-core",
        "node": "nodejs",
        "postgres": "postgresql",
        "prometheus": "prometheus",
        "redis-server": "redis-server",
        "systemd-analyze": "systemd",
    },
    "benchmark": {"gcc": "gcc libc6-dev", "nats-server": "nats-server"},
}
"""The Debian packages that provide each program."""


def apt_install(packages: list[str]) -> None:
    """Install Debian packages without starting their services, or exit with instructions."""
    if os.getuid() != 0 or not shutil.which("apt-get"):
        sys.exit(
            f"Required packages are missing. On Debian, run as root: apt-get install {' '.join(packages)}"
        )
    print(f"Installing {' '.join(packages)} ...", flush=True)
    policy = Path("/usr/sbin/policy-rc.d")
    temporary = not policy.exists()
    if temporary:
        policy.write_text("#!/bin/sh\nexit 101\n")
        policy.chmod(0o755)
    try:
        for arguments in (["update"], ["install", "-y", "--no-install-recommends", *packages]):
            subprocess.run(
                ["apt-get", "-qq", *arguments],
                env={**os.environ, "DEBIAN_FRONTEND": "noninteractive"},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                check=True,
            )
    finally:
        if temporary:
            policy.unlink()


def main(group: str) -> None:
    """Install the missing programs of a group."""
    folders = [os.environ["PATH"], "/usr/sbin", *map(str, Path("/usr/lib/postgresql").glob("*/bin"))]
    path = os.pathsep.join(folders)
    missing = [names for program, names in PACKAGES[group].items() if not shutil.which(program, path=path)]
    if missing:
        apt_install(" ".join(missing).split())


if __name__ == "__main__":
    main(sys.argv[1])
