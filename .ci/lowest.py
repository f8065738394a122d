"""Run pytest with the lowest declared version of each dependency: ``lowest.py [PYTEST_ARGUMENTS]``.

The library's dependencies and those of the extras ``all`` and ``cli`` are pinned to their lower bounds in
.venv-lowest. Test tools and indirect dependencies get the newest versions that these pins allow.
"""

import importlib.metadata
import re
import sys
from collections.abc import Iterator
from typing import Any

from environment import ROOT, create, install, succeeds

import tomllib  # isort: skip  # after `environment`, which rejects a Python that lacks it

FOLDER = ROOT / ".venv-lowest"
EXCEPTIONS = {
    "pydantic-core": "pydantic selects its version",
}
"""The dependencies that are not pinned, each with the reason."""


def requirements(project: dict[str, Any], declared: list[str]) -> Iterator[str]:
    """Yield the requirements in a list, with each ``rpcfw[EXTRA,...]`` replaced by those of its extras."""
    for requirement in declared:
        if extras := re.fullmatch(r"rpcfw\[(.+)\]", requirement):
            for extra in extras[1].split(","):
                yield from requirements(project, project["optional-dependencies"][extra])
        else:
            yield requirement


def lower_bounds(project: dict[str, Any]) -> dict[str, str]:
    """Return the lower bound of each dependency, except those in `EXCEPTIONS`."""
    bounds: dict[str, str] = {}
    for requirement in requirements(project, ["rpcfw[all,cli]", *project["dependencies"]]):
        name = re.split(r"[^\w.-]", requirement)[0]
        if name in EXCEPTIONS:
            continue
        if requirement in bounds:  # a bare name, whose bound is in an extra
            continue
        if not (bound := re.search(r"[>=~]=([\d.]+)", requirement.partition(";")[0])):
            sys.exit(f"{requirement} has no lower bound. Add one in pyproject.toml.")
        if bounds.setdefault(name, bound[1]) != bound[1]:
            sys.exit(f"{name} has two lower bounds in pyproject.toml: {bounds[name]} and {bound[1]}")
    return bounds


def check(bounds: dict[str, str]) -> None:
    """Show the installed versions, and exit if one of them is not the lower bound."""
    path = [str(folder) for folder in FOLDER.glob("lib/*/site-packages")]
    for name in sorted([*bounds, *EXCEPTIONS], key=str.lower):
        # A dependency for another platform is not installed.
        for package in importlib.metadata.distributions(name=name, path=path):
            note = f"  (not pinned: {EXCEPTIONS[name]})" if name in EXCEPTIONS else ""
            print(f"  {name:26}{package.version}{note}", flush=True)
            if not note and not re.fullmatch(rf"{re.escape(bounds[name])}(\.0)*", package.version):
                sys.exit(f"{name} must be {bounds[name]}. Delete {FOLDER.name} and try again.")


def main(arguments: list[str]) -> None:
    """Bring the environment up to date, check it and run the tests."""
    python, pins, stamp = FOLDER / "bin/python", FOLDER / "pins.txt", FOLDER / ".installed-test"
    project = (ROOT / "pyproject.toml").read_bytes()
    bounds = lower_bounds(tomllib.loads(project.decode())["project"])
    if not stamp.exists() or stamp.read_bytes() != project:
        print(f"Installing the lowest versions into {FOLDER.name} ...", flush=True)
        if not python.with_name("pip").exists():
            create(FOLDER)
        pins.write_text("".join(f"{name}=={version}\n" for name, version in bounds.items()))
        if not install(python, "--constraint", f"{FOLDER.name}/{pins.name}", "--editable", ".[test]"):
            sys.exit("Each lower bound must be a release, and the test tools must accept it.")
        stamp.write_bytes(project)
    check(bounds)
    # With the stamp in place, environment.py only compiles the core and the bytecode.
    is_ready = succeeds(sys.executable, ".ci/environment.py", "test", FOLDER.name)
    sys.exit(not (is_ready and succeeds(python, "-m", "pytest", *arguments)))


if __name__ == "__main__":
    main(sys.argv[1:])
