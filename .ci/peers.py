"""Build the Dubbo and Kratos programs of tests/peers in .venv-tools/peers, unless their sources are unchanged.

It needs Go, a JDK and Maven. As root on Debian, it installs the other programs, as programs.py does. It names every
missing program and fails before it builds anything.
"""

import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

from programs import TOOLS, apt_install, can_install_packages

SOURCES = Path(__file__).resolve().parents[1] / "tests/peers"
DUBBO_FILES = ["pom.xml", "src/**/*.java"]
KRATOS_FILES = ["go.mod", "go.sum", "*.go"]
DEBIAN_PROGRAMS = {
    "ip": ("iproute2", "iproute2"),
    "unshare": ("util-linux", "util-linux"),
    "/usr/share/java/zookeeper.jar": ("ZooKeeper", "libzookeeper-java"),
}
"""The name and the Debian package of each program, or of each file with an absolute path."""
TOOLCHAINS = {
    "go": "Go 1.27: install it from https://go.dev/dl/ and add it to PATH",
    "javac": "JDK 25: install it from https://adoptium.net/ and add it to PATH",
    "mvn": "Maven 3.10: install it from https://maven.apache.org/ and add it to PATH",
}
"""The advice for each program whose Debian package is too old."""


def is_installed(program: str) -> bool:
    """Return whether a program is on the PATH, or a file with an absolute path exists."""
    path = Path(program)
    return path.exists() if path.is_absolute() else shutil.which(program) is not None


def require_programs() -> None:
    """Install the missing programs if possible, or exit with instructions for all of them."""
    missing = [entry for program, entry in DEBIAN_PROGRAMS.items() if not is_installed(program)]
    if missing and can_install_packages():
        apt_install([package for _, package in missing])
        missing = []
    advice = [f"{name}: on Debian, run as root: apt-get install {package}" for name, package in missing]
    advice += [text for program, text in TOOLCHAINS.items() if not is_installed(program)]
    if advice:
        sys.exit("\n  ".join(["The tests with Dubbo and Kratos need programs that are missing:", *advice]))


def build_dubbo(sources: Path, output: Path) -> None:
    """Write the program's classes to classes/, and its libraries to dependency/."""
    with tempfile.TemporaryDirectory() as name:
        copy = shutil.copytree(sources, Path(name, "dubbo"))  # Maven writes beside the sources
        run(["mvn", "--batch-mode", "--quiet", "compiler:compile", "dependency:copy-dependencies"], copy)
        for folder in ("classes", "dependency"):
            shutil.move(copy / "target" / folder, output)


def build_kratos(sources: Path, output: Path) -> None:
    """Write the program to a file named peer."""
    # Go also compiles its standard library, which takes much less time without optimization and debug information.
    options = ["-buildvcs=false", "-gcflags=all=-N -l -dwarf=false", "-ldflags=-s -w"]
    run(["go", "build", *options, "-o", str(output / "peer"), "."], sources)


def run(command: list[str], folder: Path) -> None:
    """Run a command in a folder, and exit if it fails."""
    if subprocess.run(command, cwd=folder, stdin=subprocess.DEVNULL, check=False).returncode:
        sys.exit(f"The build failed: {' '.join(command)}")


def digest(folder: Path, patterns: list[str]) -> str:
    """Return a hash of this script, and of the names and contents of the files that match the patterns."""
    hashed = hashlib.sha256(Path(__file__).read_bytes())
    for pattern in patterns:
        for path in sorted(folder.glob(pattern)):
            hashed.update(f"{path.relative_to(folder)}\0".encode())
            hashed.update(path.read_bytes())
    return hashed.hexdigest()


def update(name: str, patterns: list[str], build: Callable[[Path, Path], None]) -> None:
    """Build a peer, unless it has been built from the same sources."""
    sources = SOURCES / name
    output = TOOLS / "peers" / name
    stamp = output / ".built"
    wanted = digest(sources, patterns)
    if stamp.exists() and stamp.read_text() == wanted:
        return
    print(f"Building tests/peers/{name} ...", flush=True)
    shutil.rmtree(output, ignore_errors=True)
    output.mkdir(parents=True)
    build(sources, output)
    stamp.write_text(wanted)


if __name__ == "__main__":
    os.environ["CGO_ENABLED"] = "0"
    require_programs()
    update("dubbo", DUBBO_FILES, build_dubbo)
    update("kratos", KRATOS_FILES, build_kratos)
