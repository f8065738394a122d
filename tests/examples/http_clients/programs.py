"""Runs other programs for a test, such as curl and nginx."""

import contextlib
import os
import signal
import subprocess
import time
from pathlib import Path

from tests.docs.pages import blocks_of
from tests.examples.http_clients.conftest import HERE, TIMEOUT_S
from tests.tools import program

_GUIDE = HERE.parents[2] / "docs/operations/load-balancers.md"
_FILES = {block.note: block.text for block in blocks_of(_GUIDE)}
GUIDE_LOCATION = _FILES["shop-http.conf"].replace("http://shop_http", "http://127.0.0.1:7000")
NGINX_CONFIG = """
daemon off;
master_process off;
user root;  # some builds default to a group that Debian lacks; ignored unless nginx starts as root
pid nginx.pid;
events {{}}
http {{
    access_log off;
    gzip on;  # with compression, nginx holds back small items unless the response disables buffering
    gzip_types *;
    {temporary_paths}
    {http_block}
    server {{
        listen {listen};
        {location}
    }}
}}
"""


def run(name, *arguments, **options):
    done = subprocess.run(
        [program(name), *arguments], capture_output=True, text=True, timeout=TIMEOUT_S, check=False, **options
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@contextlib.contextmanager
def started(name, *arguments, **options):
    """Run a program in its own process group, and kill the group afterwards."""
    with subprocess.Popen([program(name), *arguments], process_group=0, **options) as process:
        try:
            yield process
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def wait_until(condition):
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.02)  # noqa: TID251  # polls another process


@contextlib.contextmanager
def nginx(folder, listen, upstream, location=GUIDE_LOCATION, http_block=""):
    """Run nginx in a folder, as a proxy from the address `listen` to the URL `upstream`."""
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    config = NGINX_CONFIG.format(
        temporary_paths="".join(f"{kind}_temp_path {kind};" for kind in kinds),
        http_block=http_block,
        listen=listen,
        location=location.replace("http://127.0.0.1:7000", upstream),
    )
    Path(folder, "nginx.conf").write_text(config)
    with started("nginx", "-p", folder, "-c", "nginx.conf", "-e", "stderr") as process:
        # nginx writes this file once it listens.
        wait_until(lambda: Path(folder, "nginx.pid").exists() or process.poll() is not None)
        assert process.poll() is None
        yield
