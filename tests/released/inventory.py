"""The public API as plain data: modules, names, parameters, fields, values, commands and flags.

`python -m tests.released.inventory FOLDER` records `inventory.json` for the imported rpcfw.
`current` describes the names of a recorded inventory as they are today, and `breaking_changes` compares the two.
"""

from __future__ import annotations

import ast
import dataclasses
import enum
import functools
import importlib
import inspect
import json
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import pydantic
import typer.main

from rpcfw._cli.main import app

API_PAGE = Path(__file__).parents[2] / "docs/reference/api.md"
_ADDRESS = re.compile(r" at 0x[0-9a-f]+")


def take() -> dict[str, Any]:
    """Return the inventory of the public API of the imported rpcfw."""
    listed = _documented_names()
    return {
        "modules": {
            module: _describe_names(module, {*_exported_names(module), *listed[module]})
            for module in sorted(listed)
        },
        "commands": dict(_commands()),
    }


def current(released: Mapping[str, Any]) -> dict[str, Any]:
    """Return today's description of the names in a release's inventory, omitting those that no longer exist."""
    return {
        "modules": {module: _describe_names(module, names) for module, names in released["modules"].items()},
        "commands": dict(_commands()),
    }


def breaking_changes(released: Mapping[str, Any], today: Mapping[str, Any]) -> list[str]:
    """Return one line for each part of the API that was removed, or whose signature or default has changed."""
    problems = [
        f"{module}.{name}: {problem}"
        for module, names in released["modules"].items()
        for name, thing in names.items()
        for problem in _differences(thing, today["modules"].get(module, {}).get(name))
    ]
    for command, parameters in released["commands"].items():
        now = today["commands"].get(command)
        if now is None:
            problems.append(f"{command}: the command is missing")
        else:
            problems += [f"{command}: {problem}" for problem in _command_differences(parameters, now)]
    return problems


# ------------------------------------------------------------------------------------------------ recording


def _documented_names() -> dict[str, list[str]]:
    """Return the names in docs/reference/api.md, by module."""
    found: dict[str, list[str]] = {}
    for module, names in re.findall(r"(?m)^\| `([\w.]+)` \|([^|]*)", API_PAGE.read_text()):
        found.setdefault(module, []).extend(re.findall(r"`([\w.]+)`", names))
    return found


def _exported_names(module_name: str) -> list[str]:
    return getattr(importlib.import_module(module_name), "__all__", [])


def _describe_names(module_name: str, names: Iterable[str]) -> dict[str, Any]:
    try:
        module = importlib.import_module(module_name)
    except ModuleNotFoundError as error:
        if not f"{module_name}.".startswith(f"{error.name}."):
            raise
        return {}
    present = [name for name in sorted(names) if hasattr(module, name)]
    return {name: _describe(getattr(module, name)) for name in present}


def _describe(value: Any) -> dict[str, Any]:
    if isinstance(value, type):
        return _class(value)
    if inspect.isfunction(value):
        return {"kind": "function", "parameters": _parameters(value)}
    if inspect.ismodule(value):
        return {"kind": "module"}
    if isinstance(value, str | int | float | bytes | frozenset | tuple):
        return {"kind": "value", "value": _shown(value)}
    return {"kind": "name"}  # an alias of a type


def _class(value: type) -> dict[str, Any]:
    found: dict[str, Any] = {"kind": "class"}
    if issubclass(value, BaseException):
        found["caught_as"] = [base.__name__ for base in value.__mro__[1:-1]]
    if issubclass(value, enum.Enum):
        return {**found, "members": {member.name: _shown(member.value) for member in value}}
    if not getattr(value, "_is_protocol", False):
        found["parameters"] = _parameters(value)
    if dataclasses.is_dataclass(value):
        found["fields"] = [field.name for field in dataclasses.fields(value)]
    found["methods"] = {
        name: _parameters(method)
        for name, method in inspect.getmembers(value, inspect.isroutine)
        if not name.startswith("_") and _is_ours(value, name)
    }
    found["attributes"] = sorted(_attributes(value) - set(found["methods"]))
    return found


def _is_ours(value: type, name: str) -> bool:
    """Return whether rpcfw defines a member, rather than a base class such as Exception."""
    owner = next((base for base in value.__mro__ if name in vars(base)), None)
    return owner is not None and owner.__module__.startswith("rpcfw")


def _attributes(value: type) -> set[str]:
    """Return a class's properties, fields and instance attributes."""
    names: set[str] = set()
    for base in value.__mro__:
        if not base.__module__.startswith("rpcfw"):
            continue
        names |= {name for name, member in vars(base).items() if not inspect.isroutine(member)}
        names |= set(inspect.get_annotations(base))
        names |= _assigned(base)
    return {name for name in names if not name.startswith("_")}


def _assigned(value: type) -> set[str]:
    """Return the attributes that the methods of a class assign to `self`."""
    return _classes(value.__module__).get(value.__qualname__, set())


@functools.cache
def _classes(module: str) -> dict[str, set[str]]:
    """Return the attributes of each class in a module. Compiled classes expose them as members."""
    try:
        tree = ast.parse(inspect.getsource(sys.modules[module]))
    except OSError:
        return {}
    return {
        node.name: {
            target.attr
            for target in ast.walk(node)
            if isinstance(target, ast.Attribute)
            and isinstance(target.ctx, ast.Store)
            and isinstance(target.value, ast.Name)
            and target.value.id == "self"
        }
        for node in tree.body
        if isinstance(node, ast.ClassDef)
    }


def _parameters(function: Callable[..., Any]) -> list[list[str | None]] | None:
    """Name, kind and default of each parameter; None where Python does not know them."""
    try:
        signature = inspect.signature(function)
    except TypeError, ValueError:
        return None
    return [
        [
            parameter.name,
            parameter.kind.name,
            None if parameter.default is parameter.empty else _shown(parameter.default),
        ]
        for parameter in signature.parameters.values()
        if parameter.name not in ("self", "cls")
    ]


def _shown(value: object) -> str:
    """Return the `repr` of a value. An object with options omits its defaults, so that it can gain options."""
    if isinstance(value, pydantic.BaseModel):
        options = value.model_dump(exclude_defaults=True)
    elif dataclasses.is_dataclass(value) and not isinstance(value, type):
        options = {}
        for field in dataclasses.fields(value):
            if field.init and getattr(value, field.name) != _default_of(field):
                options[field.name] = getattr(value, field.name)
    else:
        return _ADDRESS.sub("", repr(value))
    arguments = ", ".join(f"{name}={_shown(option)}" for name, option in options.items())
    return f"{type(value).__name__}({arguments})"


def _default_of(field: dataclasses.Field[object]) -> object:
    if field.default_factory is dataclasses.MISSING:
        return field.default
    return field.default_factory()


def _commands() -> Iterator[tuple[str, Any]]:
    def walk(command: Any, path: str) -> Iterator[tuple[str, Any]]:
        yield path, [_command_parameter(parameter) for parameter in command.params]
        for name, inner in getattr(command, "commands", {}).items():
            yield from walk(inner, f"{path} {name}")

    yield from walk(typer.main.get_command(app), "rpcfw")


def _command_parameter(parameter: Any) -> dict[str, Any]:
    is_argument = parameter.param_type_name == "argument"
    return {
        "name": parameter.name if is_argument else None,
        "flags": [] if is_argument else sorted([*parameter.opts, *parameter.secondary_opts]),
        "takes_value": not getattr(parameter, "is_flag", False),
        "several": bool(parameter.multiple if not is_argument else parameter.nargs != 1),
        "required": bool(parameter.required),
        "environment": parameter.envvar,
        "default": _shown(parameter.default),
    }


# ------------------------------------------------------------------------------------------------ comparing


def _differences(old: Mapping[str, Any], new: Mapping[str, Any] | None) -> Iterator[str]:
    if new is None:
        yield "is missing"
        return
    if "parameters" in old:
        yield from parameter_differences(old["parameters"], new.get("parameters"))
    yield from (
        f"it is no {base}" for base in old.get("caught_as", ()) if base not in new.get("caught_as", ())
    )
    yield from (
        f"the member {name} is missing"
        for name in old.get("members", {})
        if name not in new.get("members", {})
    )
    for name, value in old.get("members", {}).items():
        if new.get("members", {}).get(name, value) != value:
            yield f"the member {name} was {value} and is {new['members'][name]}"
    have = {*new.get("attributes", ()), *new.get("methods", ())}
    yield from (f"the attribute {name} is missing" for name in old.get("attributes", ()) if name not in have)
    for name, parameters in old.get("methods", {}).items():
        if name not in have:
            yield f"the method {name} is missing"
        elif name in new["methods"]:
            for problem in parameter_differences(parameters, new["methods"][name]):
                yield f"{name}(): {problem}"


def parameter_differences(
    old: list[list[str | None]] | None, new: list[list[str | None]] | None
) -> Iterator[str]:
    """Yield the parameter changes that break existing calls, or change their meaning."""
    if old is None or new is None:
        return
    if [
        "_case_sensitive",
        "POSITIONAL_OR_KEYWORD",
        "None",
    ] in old:  # pydantic-settings defines and changes these
        old, new = ([each for each in given if not str(each[0]).startswith("_")] for given in (old, new))
    named = {
        name: default for name, kind, default in new if kind in ("POSITIONAL_OR_KEYWORD", "KEYWORD_ONLY")
    }
    takes_any_name = any(kind == "VAR_KEYWORD" for _, kind, _ in new)
    takes_more = any(kind == "VAR_POSITIONAL" for _, kind, _ in new)
    placed = [name for name, kind, _ in new if kind.startswith("POSITIONAL")]  # type: ignore[union-attr]
    known = {name for name, *_ in old}
    place = 0
    for name, kind, default in old:
        if kind == "VAR_POSITIONAL" and not takes_more:
            yield f"*{name} is missing"
        if kind == "VAR_KEYWORD" and not takes_any_name:
            yield f"**{name} is missing"
        if kind in ("POSITIONAL_OR_KEYWORD", "KEYWORD_ONLY"):
            if name not in named and not takes_any_name:
                yield f"the parameter {name} is missing"
            elif default is not None and named.get(name, default) is None:
                yield f"the parameter {name} had a default and has none"
            elif default is not None and named.get(name, default) != default:
                yield f"the default of {name} was {default} and is {named[name]}"
        if kind in ("POSITIONAL_OR_KEYWORD", "POSITIONAL_ONLY"):
            here = placed[place] if place < len(placed) else None
            if here is None and not takes_more:
                yield f"the parameter {name} was number {place + 1} and cannot be given by position"
            elif here is not None and here != name and here in known:
                yield f"the parameter {name} was number {place + 1}, where {here} is now"
            place += 1
    replaced = {placed[number] for number in range(min(place, len(placed)))}
    for name, kind, default in new:
        if name not in known and name not in replaced and default is None and not kind.startswith("VAR"):  # type: ignore[union-attr]
            yield f"the parameter {name} is new and required"


def _command_differences(old: list[dict[str, Any]], new: list[dict[str, Any]]) -> Iterator[str]:
    arguments = [parameter for parameter in new if parameter["name"]]
    options = {flag: parameter for parameter in new for flag in parameter["flags"]}
    for number, argument in enumerate(parameter for parameter in old if parameter["name"]):
        if number >= len(arguments):
            yield f"the argument {argument['name']} is missing"
        else:
            yield from _narrower(argument["name"], argument, arguments[number])
    for option in old:
        for flag in option["flags"]:
            if flag not in options:
                yield f"{flag} is missing"
            else:
                yield from _narrower(flag, option, options[flag])
    flags = {flag for option in old for flag in option["flags"]}
    was = sum(bool(parameter["name"]) for parameter in old)
    for parameter in [
        *arguments[was:],
        *(option for option in new if option["flags"] and not flags & {*option["flags"]}),
    ]:
        if parameter["required"]:
            yield f"{parameter['name'] or parameter['flags'][0]} is new and required"


def _narrower(name: str, old: Mapping[str, Any], new: Mapping[str, Any]) -> Iterator[str]:
    if new["required"] and not old["required"]:
        yield f"{name} may no longer be left out"
    elif not old["required"] and old["default"] != new["default"]:
        yield f"the default of {name} was {old['default']} and is {new['default']}"
    if old["several"] and not new["several"]:
        yield f"{name} may no longer be given several times"
    if old["takes_value"] != new["takes_value"]:
        yield f"{name} {'takes no value any more' if old['takes_value'] else 'wants a value now'}"
    if old["environment"] and old["environment"] != new["environment"]:
        yield f"{name} is no longer read from {old['environment']}"


def as_text(inventory: Mapping[str, Any]) -> str:
    """JSON with a line for each name and each command, so that a difference can be read."""
    commands = ",\n".join(
        f"  {json.dumps(name)}: {json.dumps(told)}" for name, told in inventory["commands"].items()
    )
    modules = ",\n".join(
        f"  {json.dumps(module)}: {{\n"
        + ",\n".join(f"   {json.dumps(name)}: {json.dumps(told)}" for name, told in names.items())
        + "\n  }"
        for module, names in inventory["modules"].items()
    )
    return f'{{\n "commands": {{\n{commands}\n }},\n "modules": {{\n{modules}\n }}\n}}\n'


if __name__ == "__main__":
    Path(sys.argv[1], "inventory.json").write_text(as_text(take()))
