"""Check for the programs that integration tests or benchmarks start: ``programs.py tests|benchmark``.

As root on Debian, the script installs the missing system programs. Otherwise it names them and fails. Packages from npm
and conda-forge do not need root. They are installed in `TOOLS`, where tests/tools.py finds them.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

PACKAGES = {
    "tests": {
        "chromium": "chromium",
        "curl": "curl",
        "dnsmasq": "dnsmasq-base",
        "etcd": "etcd-server",
        "java": "default-jre-headless",
        "mariadbd": "mariadb-server-core mariadb-client-core",
        "nginx": "nginx",
        "node": "nodejs",
        "npm": "npm",
        "postgres": "postgresql",
        "prometheus": "prometheus",
        "redis-server": "redis-server",
        "systemd-analyze": "systemd",
        "/usr/share/java/zookeeper.jar": "libzookeeper-java",
    },
    "benchmark": {"gcc": "gcc libc6-dev", "nats-server": "nats-server"},
}
"""The Debian packages that provide each program, or each file with an absolute path."""
NPM_PACKAGES = ["openapi-fetch@0.17.0", "openapi-typescript@7.13.0", "typescript@5.9.3"]
"""The npm packages that the tests use, as ``name@version``."""
CONDA_PACKAGES: list[str] = []
"""The programs from conda-forge that the tests use, as ``name=version``."""
TOOLS = Path(__file__).resolve().parents[1] / ".venv-tools"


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


def install_tools(folder: Path, command: list[str], packages: list[str]) -> None:
    """Install packages in a folder of their own, unless it already has exactly these packages."""
    stamp, wanted = folder / ".installed", " ".join(packages)
    if not packages or (stamp.exists() and stamp.read_text() == wanted):
        return
    if not shutil.which(command[0]):
        sys.exit(f"Install {command[0]}, which is required to install {wanted}")
    print(f"Installing {wanted} ...", flush=True)
    shutil.rmtree(folder, ignore_errors=True)
    subprocess.run([*command, "--prefix", folder, *packages], stdin=subprocess.DEVNULL, check=True)
    stamp.write_text(wanted)


def main(group: str) -> None:
    """Install the missing programs of a group."""
    folders = [os.environ["PATH"], "/usr/sbin", *map(str, Path("/usr/lib/postgresql").glob("*/bin"))]
    path = os.pathsep.join(folders)
    missing = [
        names
        for program, names in PACKAGES[group].items()
        if not shutil.which(program, os.F_OK if os.path.isabs(program) else os.X_OK, path)
    ]
    if missing:
        apt_install(" ".join(missing).split())
    if group == "tests":
        npm = "npm install --save-exact --ignore-scripts --no-audit --no-fund --loglevel error"
        install_tools(TOOLS / "npm", npm.split(), NPM_PACKAGES)
        conda = "micromamba create --yes --quiet --channel conda-forge"
        install_tools(TOOLS / "conda", conda.split(), CONDA_PACKAGES)


if __name__ == "__main__":
    main(sys.argv[1])
