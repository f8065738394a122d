"""`rpcfw new`: creates a small runnable project.

The files come from the templates below. In them, ``$package`` is the project's name as an identifier.
"""

import contextlib
import importlib.metadata
import json
import re
import string
import urllib.parse
from pathlib import Path

import rpcfw
from rpcfw._cli.output import CommandError, Exit, put, say

_RUN = "rpcfw run server.py:SERVICES --config rpcfw.toml"


def new(name: str, parent: Path) -> None:
    """Create the project directory. Raises CommandError if the name is invalid or the directory is not empty."""
    if not re.fullmatch(r"[A-Za-z]([A-Za-z0-9_-]*[A-Za-z0-9])?", name):
        raise CommandError(
            f"{name!r} is not a valid project name; start with a letter, end with a letter or digit, "
            "and use only letters, digits, - and _",
            Exit.USAGE,
        )
    if name.lower() == "rpcfw":
        raise CommandError(
            f"{name!r} is not a valid project name, because the project depends on it", Exit.USAGE
        )
    folder = parent / name
    if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
        raise CommandError(f"{folder} already exists; choose another project name", Exit.USAGE)
    requirement, note = _rpcfw_requirement()
    values = {
        "name": name,
        "package": name.lower().replace("-", "_"),
        "requirement": json.dumps(requirement, ensure_ascii=False),  # also a valid TOML string
        "note": note,
        "run": _RUN,
    }
    for path, template in _FILES.items():
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_text(string.Template(template).substitute(values), encoding="utf-8")
        put(f"wrote {name}/{path}")
    say("", f"the project requires {requirement}", note)
    say("", "try it:", f"  cd {name}", f"  {_RUN}")
    say("and from another shell, in the same folder:", "  python client.py")


def _rpcfw_requirement() -> tuple[str, str]:
    """Return the requirement that installs this copy of rpcfw, and a note for the user."""
    try:
        origin = importlib.metadata.distribution("rpcfw").origin  # the content of direct_url.json
    except importlib.metadata.PackageNotFoundError:
        origin = None
    if origin is None:
        note = "rpcfw is not on PyPI. Install this version from your own index, or from a wheel with --find-links."
        return f"rpcfw=={rpcfw.__version__}", note
    url = _without_credentials(origin.url)
    if vcs := getattr(origin, "vcs_info", None):
        url = f"{vcs.vcs}+{url}@{vcs.commit_id}"
    fragments = []
    with contextlib.suppress(AttributeError):  # only an archive has a hash, and installers may omit it
        fragments.append(f"sha256={origin.archive_info.hashes.sha256}")
    if subdirectory := getattr(origin, "subdirectory", None):
        fragments.append(f"subdirectory={subdirectory}")
    if fragments:
        url += f"#{'&'.join(fragments)}"
    return (
        f"rpcfw @ {url}",
        "rpcfw is not on PyPI. Each machine that installs the project needs access to this URL.",
    )


def _without_credentials(url: str) -> str:
    """Remove the user, the password and the query, any of which may be a token. SSH keeps its user, such as git."""
    parts = urllib.parse.urlsplit(url)
    host = parts.netloc.rpartition("@")[2]
    if parts.scheme == "ssh" and parts.username:
        host = f"{parts.username}@{host}"
    return f"{parts.scheme}://{host}{parts.path}"


_GREETER = '''\
from typing import Protocol

import rpcfw

from contract.phrasebook import UnknownLanguage


@rpcfw.service("$package.Greeter")
class Greeter(Protocol):
    @rpcfw.method(timeout_s=2.0, raises=[UnknownLanguage])
    async def hello(self, name: str, language: str = "en") -> str:
        """Greet one person."""
        ...
'''

_PHRASEBOOK = '''\
from typing import Protocol

import rpcfw


class UnknownLanguage(rpcfw.ServiceError):
    """Raised if the language is not supported. Callers can catch this exception type."""

    language: str
    known: list[str]


@rpcfw.service("$package.Phrasebook")
class Phrasebook(Protocol):
    @rpcfw.idempotent
    @rpcfw.method(raises=[UnknownLanguage])
    async def greeting(self, language: str) -> str:
        """Return the word for "hello" in a language."""
        ...
'''

_GREETER_SERVICE = """\
from contract.greeter import Greeter
from contract.phrasebook import Phrasebook


class GreeterService(Greeter):
    def __init__(self, phrasebook: Phrasebook) -> None:  # rpcfw passes a stub
        self._phrasebook = phrasebook

    async def hello(self, name: str, language: str = "en") -> str:
        greeting = await self._phrasebook.greeting(language)
        return f"{greeting}, {name}!"
"""

_PHRASEBOOK_SERVICE = """\
from contract.phrasebook import Phrasebook, UnknownLanguage

GREETINGS = {"en": "Hello", "fr": "Bonjour", "zh": "你好"}


class PhrasebookService(Phrasebook):
    async def greeting(self, language: str) -> str:
        if language not in GREETINGS:
            raise UnknownLanguage(language, known=sorted(GREETINGS))
        return GREETINGS[language]
"""

_SERVER = '''\
"""All services in one process: $run"""

from services.greeter import GreeterService
from services.phrasebook import PhrasebookService

SERVICES = [GreeterService, PhrasebookService]
'''

_CLIENT = '''\
"""An example client. Start the services, then run: python client.py"""

import asyncio

import rpcfw.config

from contract.greeter import Greeter
from contract.phrasebook import UnknownLanguage


async def main() -> None:
    async with rpcfw.config.connect("rpcfw.toml") as client:
        greeter = client.stub(Greeter)
        print(await greeter.hello("Ada"))
        print(await greeter.hello("Grace", language="fr"))
        try:
            await greeter.hello("Barbara", language="tlh")
        except UnknownLanguage as error:
            print(f"unknown language {error.language}; choose from {', '.join(error.known)}")


if __name__ == "__main__":
    asyncio.run(main())
'''

_TESTS = '''\
"""The `rpcfw_memory` fixture serves classes and objects in memory, where they can call each other."""

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager

import pytest
import rpcfw

from contract.greeter import Greeter
from contract.phrasebook import Phrasebook, UnknownLanguage
from services.greeter import GreeterService
from services.phrasebook import PhrasebookService

type InMemory = Callable[..., AbstractAsyncContextManager[rpcfw.Client]]


class FakePhrasebook(Phrasebook):
    async def greeting(self, language: str) -> str:
        return "Ahoy"


async def test_hello_uses_the_phrasebook(rpcfw_memory: InMemory) -> None:
    async with rpcfw_memory(GreeterService, FakePhrasebook()) as client:
        assert await client.stub(Greeter).hello("Ada") == "Ahoy, Ada!"


async def test_an_unknown_language_reaches_the_caller(rpcfw_memory: InMemory) -> None:
    async with rpcfw_memory(GreeterService, PhrasebookService) as client:
        with pytest.raises(UnknownLanguage):
            await client.stub(Greeter).hello("Ada", language="tlh")
'''

_SETTINGS = """\
# The settings of all servers and clients.
[rpcfw]
server.listen = ["tcp://127.0.0.1:7000"]
client.servers = ["tcp://127.0.0.1:7000"]
client.wait_for_ready = true  # if a service is still starting, calls wait for it until their deadline
log.access = { sample_ratio = 0.01, slow_s = 0.25 }
"""

_README = """\
# $name

Two services, created by `rpcfw new`. `Greeter` calls `Phrasebook`. Their interfaces are in `contract/`, their
implementations in `services/`, and the settings in `rpcfw.toml`.

Install the project in a virtual environment, and run all services in one process:

    pip install -e . --group dev
    $run

Call them from another shell:

    python client.py
    rpcfw call $package.Greeter.hello name=Ada language=fr

## Tests and checks

    pytest
    mypy
    pyright
    rpcfw gen           # after you change the contract: write the outputs of [tool.rpcfw]
    rpcfw gen --schema  # now, and at each release: save the contract as released.json
    rpcfw check         # in CI: find stale outputs and breaking changes

## One process for each service

In `rpcfw.toml`, replace the line `client.servers` with a registry:

    server.registries = ["rpcfw://127.0.0.1:7400"]

Then run each command in its own shell, in any order:

    rpcfw registry --listen tcp://127.0.0.1:7400
    rpcfw run services.greeter --config rpcfw.toml
    rpcfw run services.phrasebook --config rpcfw.toml --listen tcp://127.0.0.1:7001
"""

_PROJECT = """\
[project]
name = "$name"
version = "0.1.0"
requires-python = ">=3.14"
# $note
dependencies = [$requirement]

[dependency-groups]
dev = ["mypy", "pyright", "pytest"]

[tool.rpcfw]
contract = "contract"
python = "contract/stubs"
openapi = "api"
released = "released.json"

[tool.setuptools]
py-modules = ["server"]
packages.find.include = ["contract*", "services*"]

[tool.pytest.ini_options]
testpaths = ["tests"]
pythonpath = ["."]

[tool.mypy]
strict = true
files = ["*.py", "contract", "services", "tests"]

[tool.pyright]
typeCheckingMode = "strict"
include = ["*.py", "contract", "services", "tests"]
"""

_FILES = {
    "contract/__init__.py": '"""The interfaces, which services and their callers share."""\n',
    "contract/greeter.py": _GREETER,
    "contract/phrasebook.py": _PHRASEBOOK,
    "services/__init__.py": "",
    "services/greeter.py": _GREETER_SERVICE,
    "services/phrasebook.py": _PHRASEBOOK_SERVICE,
    "server.py": _SERVER,
    "client.py": _CLIENT,
    "tests/test_greeter.py": _TESTS,
    "rpcfw.toml": _SETTINGS,
    "README.md": _README,
    "pyproject.toml": _PROJECT,
}
