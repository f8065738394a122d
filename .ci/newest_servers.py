"""Run the integration tests on current servers: ``newest_servers.py [PYTEST_ARGUMENTS]``.

The servers come from conda-forge and Debian unstable. They are installed once in `FOLDER`. Delete it to upgrade them.
The run fails if the tests never start one of them, or start another copy, such as the system's.
"""

import dataclasses
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from environment import ROOT, succeeds
from programs import CONDA_CREATE, apt_download, install_tools

FOLDER = ROOT / ".venv-newest-servers"
SERVERS = {
    "etcd": FOLDER / "debian/usr/bin/etcd",
    "ZooKeeper": FOLDER / "debian/usr/share/java/zookeeper.jar",
    "Redis": FOLDER / "conda/bin/redis-server",
    "Valkey": FOLDER / "valkey/bin/redis-server",
    "PostgreSQL": FOLDER / "conda/bin/postgres",
    "nginx": FOLDER / "conda/sbin/nginx",
}
STORE_TESTS = [
    "tests/config",
    "tests/docs/test_snippets.py::test_the_snippets_of_a_page_run_and_print_the_documented_output[docs/recipes/events.md]",
    "tests/middleware/test_idempotency_over_workers.py",
    "tests/middleware/test_idempotency_stores.py",
    "tests/registry",
    "tests/released/test_idempotency.py",
    "tests/released/test_registries.py",
    "tests/transactions/test_outbox.py",
]
DATABASE_TESTS = [
    "tests/examples/documents",
    "tests/examples/transactions",
    "tests/server/test_database_sessions.py",
    "tests/server/test_sync_database.py",
    "tests/testing/test_plugin_real_io.py",
    "tests/transactions",
]
PROXY_TESTS = [
    "tests/client/cluster/test_nginx.py",
    "tests/examples/http_clients/test_shop_clients.py",
    "tests/protocols/grpc/test_clients.py",
    "tests/protocols/http/test_real_clients.py",
    "tests/protocols/mcp/test_keepalive.py",
    "tests/proxies",
]
UNRELATED = "chromium or mypy or mariadb or test_consul or test_dns or test_zeroconf"


@dataclasses.dataclass
class Suite:
    """One run of pytest. `keywords` is the expression for its ``-k`` option."""

    servers: list[str]
    paths: list[str]
    keywords: str


SUITES = [
    Suite(["etcd", "ZooKeeper", "Redis", "PostgreSQL"], STORE_TESTS + DATABASE_TESTS, f"not ({UNRELATED})"),
    Suite(
        ["Valkey"],
        STORE_TESTS,
        f"redis or not ({UNRELATED} or etcd or zookeeper or dubbo or kubernetes or postgresql)",
    ),
    Suite(["nginx"], PROXY_TESTS, f"nginx and not ({UNRELATED})"),
]


def unpack_unstable(folder: Path, packages: list[str]) -> None:
    """Unpack packages of Debian unstable. They use the system's C and Java libraries."""
    stamp = folder / ".installed"
    wanted = " ".join(packages)
    if stamp.exists() and stamp.read_text() == wanted:
        return
    print(f"Installing {wanted} ...", flush=True)
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    with apt_download("deb", ["download", *packages], "sid") as downloads:
        for archive in downloads.glob("*.deb"):
            subprocess.run(["dpkg-deb", "--extract", archive, folder], check=True)
    stamp.write_text(wanted)


def install() -> None:
    """Install the missing servers. Valkey needs its own prefix, because it also provides redis-server."""
    unpack_unstable(FOLDER / "debian", ["etcd-server", "libzookeeper-java"])
    install_tools(FOLDER / "conda", CONDA_CREATE, ["postgresql>=18", "redis-server>=8", "nginx>=1.31"])
    install_tools(FOLDER / "valkey", CONDA_CREATE, ["valkey-server>=9"])


def version_of(name: str) -> str:
    """Return the version that a server's program reports."""
    if name == "ZooKeeper":
        command = ["java", "-cp", SERVERS[name], "org.apache.zookeeper.Version"]
    else:
        command = [SERVERS[name], "-v" if name == "nginx" else "--version"]
    output = subprocess.check_output(command, stderr=subprocess.STDOUT, text=True)
    return re.findall(r"\d+(?:\.\d+)+", output)[0]


def run(suite: Suite, arguments: list[str]) -> tuple[bool, list[Path]]:
    """Run a suite. Return whether it passed, and the programs that it started."""
    print(f"Testing with {', '.join(suite.servers)} ...", flush=True)
    folders = [str(SERVERS[name].parent) for name in suite.servers]
    with tempfile.NamedTemporaryFile("r") as log:
        environment = {
            **os.environ,
            "PATH": os.pathsep.join([*folders, os.environ["PATH"]]),
            "RPCFW_TEST_ZOOKEEPER_JARS": str(SERVERS["ZooKeeper"].parent),
            "RPCFW_TEST_STARTED_PROGRAMS": log.name,
        }
        pytest = [sys.executable, "-m", "pytest", "-p", "tests.started_programs"]
        selection = ["-m", "integration and not long", "-k", suite.keywords, *suite.paths]
        passed = succeeds(*pytest, *selection, *arguments, env=environment)
        return passed, [Path(line) for line in log.read().splitlines()]


def main(arguments: list[str]) -> None:
    """Install the servers, run every suite, and list the servers that ran."""
    install()
    rows = [f"{'Server':12}{'Version':10}{'Starts':8}Program"]
    problems = []
    for suite in SUITES:
        passed, started = run(suite, arguments)
        if not passed:
            problems.append(f"The tests with {', '.join(suite.servers)} failed")
        for name in suite.servers:
            program = SERVERS[name]
            rows.append(
                f"{name:12}{version_of(name):10}{started.count(program):<8}{program.relative_to(ROOT)}"
            )
            if program not in started:
                problems.append(f"No test started {program}")
            copies = {path for path in started if path.name == program.name}
            problems += [f"A test started {other} instead of {program}" for other in copies - {program}]
    print(*rows, sep="\n", flush=True)
    if problems:
        sys.exit("\n".join(problems))


if __name__ == "__main__":
    main(sys.argv[1:])
