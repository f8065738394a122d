"""Reads `[tool.rpcfw]` in pyproject.toml, which holds the arguments of a bare `rpcfw gen` or `rpcfw check`."""

import dataclasses
import tomllib

from rpcfw._cli.output import CommandError, Exit
from rpcfw_codegen import DEFAULT_WIDTH

_MIN_WIDTH = 60  # as for --width
_EXPECTED = {
    "contract": 'the module or package with your interfaces, such as "shop.contract"',
    "python": 'a folder, such as "stubs"',
    "proto": 'a folder, such as "protos"',
    "openapi": 'a folder, such as "api"',
    "released": 'a .json file, such as "released.json"',
    "width": f"a line length of at least {_MIN_WIDTH}",
}
"""The keys of the table, and how error messages describe their values."""


@dataclasses.dataclass(frozen=True, slots=True)
class ProjectTable:
    """The contract of a project, its output folders by language, and the schema file of its last release."""

    contract: str
    outputs: dict[str, str]
    released: str | None
    width: int


def read_table() -> ProjectTable:
    """Read the table of the project in the current directory. Raises CommandError if it is missing or invalid."""
    try:
        with open("pyproject.toml", "rb") as file:
            document = tomllib.load(file)
    except FileNotFoundError:
        problem = "no pyproject.toml in the current folder; run the command in your project's folder"
        raise CommandError(f"{problem}, or pass arguments (see --help)", Exit.USAGE) from None
    except (OSError, ValueError) as error:
        raise CommandError(f"cannot read pyproject.toml: {error}", Exit.USAGE) from error
    match document:
        case {"tool": {"rpcfw": dict(table)}}:
            pass
        case _:
            problem = 'pyproject.toml has no [tool.rpcfw] table; add one with contract = "MODULE"'
            raise CommandError(f'{problem} and python = "FOLDER", or pass arguments (see --help)', Exit.USAGE)
    for key, value in table.items():
        if key not in _EXPECTED:
            raise _error(f"has the unknown key {key!r}; use {', '.join(_EXPECTED)}")
        if not _is_valid(key, value):
            raise _error(f"has {key} = {value!r}; set it to {_EXPECTED[key]}")
    if "contract" not in table:
        raise missing_key("contract")
    # Python comes first, because the contract may import its own stubs.
    outputs = {language: table[language] for language in ("python", "proto", "openapi") if language in table}
    return ProjectTable(table["contract"], outputs, table.get("released"), table.get("width", DEFAULT_WIDTH))


def missing_key(key: str) -> CommandError:
    """Return the error for a key that the command needs."""
    return _error(f"has no {key}; set it to {_EXPECTED[key]}")


def missing_output() -> CommandError:
    """Return the error for a table that gives the command nothing to do."""
    return _error("has no output; set python, proto or openapi to a folder")


def _is_valid(key: str, value: object) -> bool:
    if key == "width":
        return isinstance(value, int) and value >= _MIN_WIDTH
    if key == "released":
        return isinstance(value, str) and value.lower().endswith(".json")
    return isinstance(value, str) and value != ""


def _error(problem: str) -> CommandError:
    return CommandError(f"[tool.rpcfw] in pyproject.toml {problem}", Exit.USAGE)
