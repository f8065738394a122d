"""Runs two servers and a balancer with the command and the settings of the manual's page on load balancers."""

import asyncio
import contextlib
import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
from pathlib import Path

from examples.ports import free_port
from tests.docs.pages import ROOT, blocks_of
from tests.examples.http_clients.conftest import TIMEOUT_S
from tests.examples.http_clients.programs import started
from tests.proxies.app import LEDGER
from tests.tools import program

BLOCKS = list(blocks_of(ROOT / "docs/operations/load-balancers.md"))
(COMMAND,) = [block.text for block in BLOCKS if "rpcfw run" in block.text]
HOSTS = {"10.0.0.9": "127.0.0.1", "10.0.0.1": "127.0.0.11", "10.0.0.2": "127.0.0.12"}
"""The loopback address that replaces each address of the page."""
URLS = {"native": "tcp://10.0.0.9:9000", "grpc": "grpc://10.0.0.9:9001", "http": "http://10.0.0.9:9002"}


async def until(condition):
    async with asyncio.timeout(TIMEOUT_S):
        while not condition():
            await asyncio.sleep(0.02)


def is_listening(address):
    host, port = address.split(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0


class Deployment(contextlib.ExitStack):
    """The processes of a test, which run in one folder. They are killed on exit.

    Attributes:
        servers: the current process of each server, by its address on the page.
    """

    def __init__(self, folder):
        super().__init__()
        self.folder = folder
        self.servers = {}
        self._replacements = HOSTS | {
            port: str(free_port()) for port in ("7000", "8080", "9000", "9001", "9002")
        }
        shutil.copy(Path(__file__).with_name("app.py"), folder)
        (folder / LEDGER).touch()
        for block in BLOCKS:
            if block.marker == "file":
                (folder / block.note).write_text(self.localize(block.text))

    def localize(self, text):
        """Replace the page's addresses and ports. An unknown one raises KeyError, so that traffic stays on loopback."""
        return re.sub(
            r"\d+(\.\d+){3}|(?<=[: ])[789]\d{3}\b", lambda found: self._replacements[found[0]], text
        )

    def url(self, protocol):
        return self.localize(URLS[protocol])

    def ledger(self):
        """Return the order and the server's process ID for each call that has run."""
        lines = (self.folder / LEDGER).read_text().split("\n")[:-1]  # the last one may be incomplete
        return [(order, int(pid)) for order, pid in map(str.split, lines)]

    async def start(self, balancer):
        await asyncio.gather(self.start_server("10.0.0.1"), self.start_server("10.0.0.2"))
        command = self._nginx_command() if balancer == "nginx" else ["haproxy", "-db", "-f", "haproxy.cfg"]
        process = self.enter_context(started(*command, cwd=self.folder))
        await self._wait_for_listeners(process, [url.partition("://")[2] for url in URLS.values()])

    async def start_server(self, host):
        command = self.localize(COMMAND.replace("\\\n", "").replace("10.0.0.1", host))
        path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
        process = started("env", f"PATH={path}", *shlex.split(command), cwd=self.folder)
        self.servers[host] = self.enter_context(process)
        await self._wait_for_listeners(self.servers[host], [f"{host}:7000", f"{host}:8080"])

    async def _wait_for_listeners(self, process, addresses):
        await until(
            lambda: process.poll() is not None or all(is_listening(self.localize(each)) for each in addresses)
        )
        assert process.poll() is None

    def _nginx_command(self):
        """Keep nginx's files in the folder, so that it does not need root, and return its command."""
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        paths = "".join(f"{kind}_temp_path {kind};" for kind in kinds)
        config = self.folder / "nginx.conf"
        config.write_text(config.read_text().replace("\nhttp {", f"\nhttp {{ access_log off; {paths}"))
        # Some builds default to a group that Debian lacks. `user` is ignored unless nginx starts as root.
        settings = "daemon off; master_process off; user root; pid nginx.pid;"
        build = subprocess.check_output([program("nginx"), "-V"], stderr=subprocess.STDOUT, text=True)
        if "--with-stream=dynamic" in build:
            prefix = Path(program("nginx")).resolve().parents[1]  # conda-forge's path is relative to it
            modules = prefix / re.search(r"--modules-path=(\S+)", build)[1]
            settings += f"load_module {modules}/ngx_stream_module.so;"
        return ["nginx", "-p", self.folder, "-c", "nginx.conf", "-e", "stderr", "-g", settings]
