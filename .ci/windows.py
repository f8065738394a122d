"""Test rpcfw on Windows Python under Wine: ``windows.py [--short] [PYTEST_ARGUMENTS]``. Run it in .venv.

A Windows client calls a Linux server and the reverse, and then pytest runs on Windows. The script needs x86-64 Linux,
binutils and micromamba. As root on Debian, it installs Wine if that is missing. Everything else is in `FOLDER`.
"""

import os
import re
import shutil
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from environment import ROOT, uv_settings
from programs import apt_install

VERSION = (ROOT / ".python-version").read_text().strip()
FOLDER = ROOT / ".venv-windows"
PYTHON = FOLDER / "python"
WINDOWS_PYTHON = ["wine", PYTHON / "python.exe"]
ENVIRONMENT = {
    **{name: value for name, value in os.environ.items() if not name.startswith("PYTHON")},
    "RPCFW_CORE": "plain",
    "WINEPREFIX": str(FOLDER / "prefix"),
    "WINEDEBUG": "-all",
    # Do not download Mono or Gecko, add desktop menus or start a debugger. The mount manager makes each `stat` much
    # slower, and numpy needs the C runtime that comes with Python.
    "WINEDLLOVERRIDES": "mscoree,mshtml,winemenubuilder.exe,winedbg.exe,mountmgr.sys=;ucrtbase=n,b",
}
FULL = [
    ["-m", "", "tests/portability"],
    ["tests/client", "tests/server", "tests/protocols"],
]
"""The arguments of each run of pytest."""
SHORT = [
    [
        *("-m", "", "tests/portability/test_files.py", "tests/portability/test_sockets.py"),
        "tests/protocols/calls/test_dead_links.py",
        "tests/portability/test_commands.py::test_the_quickstart_passes",
        "tests/portability/test_commands.py::test_reload_serves_the_changed_file_on_the_same_port",
    ]
]


def run(*command: str | Path, **variables: str) -> None:
    """Run a command in the repository, and exit if it fails."""
    # Python does not start under Wine if its output is a file.
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(command, cwd=ROOT, env=ENVIRONMENT | variables, **pipes) as process:
        while output := process.stdout.read1():
            sys.stdout.buffer.write(output)
            sys.stdout.flush()
    if process.returncode:
        sys.exit(f"{' '.join(map(str, command))} exited with {process.returncode}")


def start_wine() -> None:
    """Install Wine and create its prefix, if necessary. Start its services, which would otherwise inherit a pipe."""
    if not shutil.which("wine"):
        apt_install(["wine", "wine64"])
    (FOLDER / "prefix").mkdir(exist_ok=True)
    for command in (["wineserver", "--persistent"], ["wine", "winecfg", "-v", "win10"]):
        subprocess.run(
            command, env=ENVIRONMENT, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, check=True
        )


def install_python() -> None:
    """Install Python for Windows, and rpcfw in editable mode with the packages for its tests."""
    library, stamp = PYTHON / "bcryptprimitives.dll", PYTHON / ".installed"
    if not library.exists():
        source = ("--platform", "win-64", "--override-channels", "--channel", "conda-forge")
        run("micromamba", "create", "--yes", "--quiet", "--prefix", PYTHON, *source, f"python={VERSION}")
        (PYTHON / "DLLs/_wmi.pyd").unlink()  # optional, and it crashes Wine 8
        # Extensions written in Rust import this function, which Wine 8 only has under its older name.
        exports = library.with_suffix(".def")
        exports.write_text(f"LIBRARY {library.name}\nEXPORTS\nProcessPrng = advapi32.SystemFunction036\n")
        run("ld", "-m", "i386pep", "--shared", "--entry", "0", exports, "-o", library)
    project = (ROOT / "pyproject.toml").read_bytes()
    if not stamp.exists() or stamp.read_bytes() != project:
        uv = (Path(sys.executable).with_name("uv"), "pip", "install", "--quiet", "--python", sys.executable)
        target = ("--python-platform", "windows", "--python-version", VERSION)
        packages = ("--target", PYTHON / "Lib/site-packages", "--editable", ".[test]")
        run(*uv, *target, *packages, **uv_settings(Path(sys.executable)))
        stamp.write_bytes(project)


def call(client: list[str | Path], server: list[str | Path], platform: str) -> None:
    """Start a server with one Python, and call it with the other."""
    options = ("tests.portability.peer:Peer", "--http", "--grpc", "--listen", "tcp://127.0.0.1:0")
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    command = [*server, "-m", "rpcfw", "run", *options]
    with subprocess.Popen(command, cwd=ROOT, env=ENVIRONMENT, text=True, **pipes) as process:
        try:
            output = ""
            while not (serving := re.search(r"serving .* at tcp://(\S+)", output)):
                if not (line := process.stdout.readline()):
                    sys.exit(f"The server on {platform} did not start:\n{output}")
                output += line
            run(*client, "-m", "tests.portability.peer", serving[1], platform)
        finally:
            process.kill()


def main(arguments: list[str]) -> None:
    """Prepare Wine, run the checks, and stop Wine."""
    for program in ("micromamba", "ld"):
        if not shutil.which(program):
            sys.exit(f"{program} is not installed")
    FOLDER.mkdir(exist_ok=True)
    started = time.monotonic()
    try:
        with ThreadPoolExecutor() as pool:
            for step in [pool.submit(start_wine), pool.submit(install_python)]:
                step.result()
            print(f"Wine and Python {VERSION} are ready after {time.monotonic() - started:.0f} s", flush=True)
            if arguments in ([], ["--short"]):
                to_linux = pool.submit(call, WINDOWS_PYTHON, [sys.executable], "linux")
                call([sys.executable], WINDOWS_PYTHON, "win32")
                to_linux.result()
        for tests in SHORT if arguments == ["--short"] else [arguments] if arguments else FULL:
            run(*WINDOWS_PYTHON, "-m", "pytest", "-q", *tests)
    finally:
        if shutil.which("wineserver"):
            subprocess.run(["wineserver", "--kill"], env=ENVIRONMENT, check=False)  # only that of this prefix


if __name__ == "__main__":
    main(sys.argv[1:])
