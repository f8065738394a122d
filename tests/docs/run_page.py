"""Runs every block of a documentation page: `python -m tests.docs.run_page docs/guide/calls.md`.

Python blocks share a module and a running loop. Blocks that await run on the loop, and the others in a thread.
Bash runs the lines of console blocks. `rpcfw run` and lines that end in `&` run in the background until the page
ends; the page continues once they have printed the documented output.
Output is compared if the page shows it. The working folder is new, and port 7000 is replaced with a free port.
A group in `zeroconf://?group=NAME` gets a random suffix, so that concurrent runs do not discover each other's servers.
`pip install -q -e .` and `npm install` are emulated, so that a page needs no network and changes no environment.
"""

from __future__ import annotations

import ast
import asyncio
import configparser
import contextlib
import importlib
import inspect
import io
import itertools
import linecache
import os
import re
import shlex
import signal
import sys
import tempfile
import tomllib
import traceback
import types
import uuid
from asyncio.subprocess import PIPE, STDOUT, Process
from collections.abc import Iterator
from pathlib import Path

from examples.ports import free_port
from tests.docs.pages import ROOT, Block, blocks_of, matches
from tests.tools import NODE_MODULES, TOOLS

_PORTS = re.compile(r"(?:(?<=:)|(?<=clientPort=))7\d{3}\b")
_ZEROCONF_GROUP = re.compile(r"zeroconf://\?group=\w+")
_LIMIT_S = 150.0
"""A page that takes longer hangs. Generous: it ends what would not end."""

_SHIM = """\
#!{python}
import rpcfw._cli.notation
rpcfw._cli.notation.DEFAULT_ENDPOINT = "tcp://127.0.0.1:{port}"
from rpcfw._cli.main import main
if __name__ == "__main__":  # not in the processes that `rpcfw sim` spawns
    main()
"""
"""The command, with another default port: two runs of the suite may meet on one machine."""


class Mismatch(AssertionError):
    """A block did not do what its page says."""


class Addresses:
    """The ports and zeroconf groups of a page, and the unused ones that replace them while it runs."""

    def __init__(self, text: str) -> None:
        self._free = {port: str(free_port()) for port in {"7000", *_PORTS.findall(text)}}
        self._group_suffix = f"-{uuid.uuid4().hex}"

    def real(self, text: str) -> str:
        """Return the text with the free ports and the unique groups."""
        text = _ZEROCONF_GROUP.sub(lambda found: found[0] + self._group_suffix, text)
        return _PORTS.sub(lambda found: self._free[found[0]], text)

    def shown(self, text: str) -> str:
        """Return the text with the ports and groups of the page."""
        text = text.replace(self._group_suffix, "")
        for port, free in self._free.items():
            text = text.replace(f":{free}", f":{port}")
        return text


class Page:
    """A page on its way: the namespace of its Python, the folder and the server of its console."""

    def __init__(self, page: Path, folder: Path) -> None:
        self._page = page
        self._blocks = list(blocks_of(page))
        self._addresses = Addresses(page.read_text(encoding="utf-8"))
        self._module = types.ModuleType("page")
        sys.modules["page"] = self._module
        self._folder = self._cwd = folder
        self._status = 0
        self._server: Process | None = None
        self._background: list[Process] = []
        commands = folder / ".bin"
        commands.mkdir()
        shim = commands / "rpcfw"
        shim.write_text(_SHIM.format(python=sys.executable, port=self._addresses.real(":7000")[1:]))
        shim.chmod(0o755)
        path = os.pathsep.join([str(commands), str(Path(sys.executable).parent), os.environ["PATH"]])
        self._environ = {
            **os.environ,
            "PATH": path,
            "COLUMNS": "100",
            "NO_COLOR": "1",
            "PYTHONUNBUFFERED": "1",
        }

    async def run(self) -> None:
        """Run all blocks. Raises Mismatch, or whatever a block raises unasked."""
        try:
            for block, following in itertools.zip_longest(self._blocks, self._blocks[1:]):
                if block.marker == "file":
                    path = self._folder / block.note
                    path.parent.mkdir(parents=True, exist_ok=True)
                    path.write_text(self._addresses.real(block.text), encoding="utf-8")
                elif block.marker == "part of":
                    if block.text not in (ROOT / block.note).read_text(encoding="utf-8"):
                        raise Mismatch(f"{self._at(block)}: {block.note} does not have this text")
                elif block.marker == "not run":
                    continue
                elif block.language == "python":
                    shows = following is not None and following.language == "text" and not following.marker
                    await self._python(block, following if shows else None)
                elif block.language == "console":
                    await self._console(block, following)
            await self._stop_server()
        finally:
            if self._server is not None and self._server.returncode is None:
                self._server.kill()
                await self._server.wait()
            for process in self._background:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                await process.communicate()

    # python

    async def _python(self, block: Block, output: Block | None) -> None:
        # Line numbers as in the page, so that a traceback points there.
        source = "\n" * block.line + self._addresses.real(block.text)
        name = str(self._page)
        code = compile(source, name, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        linecache.cache[name] = (len(source), None, source.splitlines(keepends=True), name)
        printed, raised = io.StringIO(), None
        with contextlib.redirect_stdout(printed):
            try:
                if code.co_flags & inspect.CO_COROUTINE:
                    await eval(code, self._module.__dict__)
                else:
                    await asyncio.to_thread(exec, code, self._module.__dict__)
            except Exception as error:
                if output is None:
                    raise
                printed.write("".join(traceback.format_exception_only(error)))
                raised = error
        try:
            self._compare(output or block, output.text if output else "", printed.getvalue())
        except Mismatch as mismatch:
            raise mismatch from raised

    # console

    async def _console(self, block: Block, following_block: Block | None) -> None:
        steps = list(_steps(block))
        if following_block is not None and following_block.marker == "output":
            steps[-1] = steps[-1][0], following_block.text
        for (command, expected), following in zip(steps, [*steps[1:], ("", "")], strict=True):
            if command == "^C":
                await self._stop_server(signal.SIGINT, block, expected)
            elif command == "pip install -q -e .":
                self._install_project()
            elif command.startswith("npm install --silent "):
                self._link_packages(block, command.split()[3:])
            elif re.match(r"rpcfw (?:run|registry)\b", command) and "serving" in expected:
                await self._start_server(block, command, expected)
            elif re.search(r"&( done)?$", command):
                process = await self._spawn(self._addresses.real(command), start_new_session=True)
                self._background.append(process)
                await self._read_until(process, block, command, expected)
            else:
                printed = await self._command(command)
                self._compare(block, expected, printed)
                if self._status and following[0] != "echo $?":
                    raise Mismatch(f"{self._at(block)}: {command!r} exited with {self._status}\n{printed}")

    def _install_project(self) -> None:
        """Make the modules and entry points of the page's pyproject.toml available to all later blocks."""
        project = tomllib.loads((self._folder / "pyproject.toml").read_text(encoding="utf-8"))["project"]
        name = project["name"].replace("-", "_")
        metadata = self._folder / f"{name}-{project['version']}.dist-info"
        metadata.mkdir()
        (metadata / "METADATA").write_text(f"Name: {name}\nVersion: {project['version']}\n")
        entry_points = configparser.ConfigParser()
        entry_points.read_dict(project["entry-points"])
        with (metadata / "entry_points.txt").open("w") as file:
            entry_points.write(file)
        importlib.invalidate_caches()
        paths = [str(self._folder), self._environ.get("PYTHONPATH", "")]
        self._environ["PYTHONPATH"] = os.pathsep.join(filter(None, paths))

    def _link_packages(self, block: Block, packages: list[str]) -> None:
        """Make the npm packages and the Node.js from `make servers` available to all later blocks."""
        for package in packages:
            if not (NODE_MODULES / re.sub(r"@\d+$", "", package)).exists():
                raise Mismatch(f"{self._at(block)}: {package} is not installed; run `make servers`")
        if not (self._folder / "node_modules").exists():
            (self._folder / "node_modules").symlink_to(NODE_MODULES)
            self._environ["PATH"] = os.pathsep.join([str(TOOLS / "node/bin"), self._environ["PATH"]])
            self._environ["npm_config_offline"] = "true"

    async def _command(self, command: str) -> str:
        where = self._folder / ".cwd"
        ending = f"status=$?; pwd > {shlex.quote(str(where))}; exit $status"
        script = f"(exit {self._status})\n{self._addresses.real(command)}\n{ending}"
        process = await self._spawn(script)
        printed, _ = await process.communicate()
        self._status = process.returncode or 0
        self._cwd = Path(where.read_text().rstrip("\n"))
        if command.startswith("rpcfw new "):
            for path in self._cwd.rglob("rpcfw.toml"):
                path.write_text(self._addresses.real(path.read_text(encoding="utf-8")), encoding="utf-8")
        return printed.decode()

    async def _start_server(self, block: Block, command: str, expected: str) -> None:
        await self._stop_server()
        self._server = await self._spawn(f"exec {self._addresses.real(command)}")
        await self._read_until(self._server, block, command, expected)

    async def _read_until(self, process: Process, block: Block, command: str, expected: str) -> None:
        assert process.stdout is not None
        printed = ""
        while not matches(expected, self._addresses.shown(printed)):
            try:
                line = await process.stdout.readline()
            except asyncio.CancelledError as timeout:
                timeout.add_note(f"{self._at(block)}: {command!r} has only printed\n{printed}")
                raise
            if not line:
                raise Mismatch(f"{self._at(block)}: {command!r} ended before it printed that\n{printed}")
            printed += line.decode()
            if len(printed.splitlines()) > 20:
                self._compare(block, expected, printed)

    async def _stop_server(
        self, number: signal.Signals = signal.SIGTERM, block: Block | None = None, expected: str = ""
    ) -> None:
        server, self._server = self._server, None
        if server is None:
            if block is not None:
                raise Mismatch(f"{self._at(block)}: ^C, and no server runs")
            return
        server.send_signal(number)
        printed, _ = await server.communicate()
        if server.returncode:
            raise Mismatch(
                f"a server exited with {server.returncode} after {number.name}\n{printed.decode()}"
            )
        if block is not None:
            self._compare(block, expected, printed.decode())

    async def _spawn(self, script: str, *, start_new_session: bool = False) -> Process:
        return await asyncio.create_subprocess_exec(
            *("bash", "-c", script), stdin=asyncio.subprocess.DEVNULL, stdout=PIPE, stderr=STDOUT, cwd=self._cwd,
            env=self._environ, start_new_session=start_new_session,
        )  # fmt: skip

    # words

    def _compare(self, block: Block, expected: str, printed: str) -> None:
        actual = self._addresses.shown(printed)
        if not matches(expected, actual):
            raise Mismatch(
                f"{self._at(block)}: the page has\n{expected.rstrip()}\n--- and this was printed\n{actual.rstrip()}"
            )

    def _at(self, block: Block) -> str:
        return f"{self._page.relative_to(ROOT)}:{block.line}"


def _steps(block: Block) -> Iterator[tuple[str, str]]:
    """The commands of a console block, each with the output that follows; `^C` counts as a command."""
    command, output = "", ""
    for line in block.text.splitlines(keepends=True):
        if command.endswith("\\\n"):
            command += line
        elif line.startswith("$ ") or line == "^C\n":
            if command:
                yield command.strip(), output
            command, output = line.removeprefix("$ "), ""
        elif not command:
            raise ValueError(f"line {block.line}: a console block begins with '$ ' and a command")
        else:
            output += line
    yield command.strip(), output


async def run_page(page: Path) -> None:
    """Run a page in a folder of its own."""
    with tempfile.TemporaryDirectory(prefix="rpcfw-docs-") as name:
        folder = Path(name).resolve()
        os.chdir(folder)
        sys.path.insert(0, str(folder))
        async with asyncio.timeout(_LIMIT_S):
            await Page(page, folder).run()


if __name__ == "__main__":
    asyncio.run(run_page(Path(sys.argv[1]).resolve()))
