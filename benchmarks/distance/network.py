"""Runs programs on two hosts, each in a new network namespace, which `delayline.c` connects."""

import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from benchmarks.processes import ROOT

SERVER_ADDRESS = "10.77.0.2"
_MIN_QUEUE_MS = 50


class NetworkError(Exception):
    """The network could not be created, or a program on it failed."""


def check_requirements() -> None:
    """Raise `NetworkError` if this machine cannot create the network."""
    present = {
        "root": sys.platform == "linux" and os.geteuid() == 0,
        "/dev/net/tun": Path("/dev/net/tun").exists(),
        "cc": shutil.which("cc") is not None,
        "nsenter": shutil.which("nsenter") is not None,
    }
    if missing := [name for name, is_present in present.items() if not is_present]:
        raise NetworkError(
            "this benchmark creates network namespaces, so run it as root on Linux, with /dev/net/tun, "
            f"a C compiler and util-linux; missing: {', '.join(missing)}"
        )


@contextlib.contextmanager
def linked_hosts(rtt_ms: float, mbit: float) -> Iterator[tuple[str, str]]:
    """Yield the namespaces of the client and the server. The link's queue holds one round trip, or at least 50 ms."""
    with tempfile.TemporaryDirectory() as folder:
        program = str(Path(folder, "delayline"))
        source = Path(__file__).with_name("delayline.c")
        if subprocess.run(["cc", "-std=gnu23", "-O2", "-o", program, source], check=False).returncode:
            raise NetworkError(f"cc could not compile {source}; install the headers of libc and Linux")
        command = [program, "2", str(rtt_ms), str(mbit), str(max(rtt_ms, _MIN_QUEUE_MS))]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as line:
            assert line.stdout is not None
            namespaces = line.stdout.readline().split()
            if len(namespaces) != 2:
                raise NetworkError(
                    "cannot create the network; a container needs CAP_SYS_ADMIN and CAP_NET_ADMIN"
                )
            yield namespaces[0], namespaces[1]


@contextlib.contextmanager
def running(namespace: str, module: str, *arguments: str) -> Iterator[Iterator[str]]:
    """Run a Python module in a namespace, and yield its lines of output. The process is killed on exit."""
    command = ["nsenter", f"--net={namespace}", sys.executable, "-m", module, *arguments]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            yield process.stdout
        finally:
            process.kill()
