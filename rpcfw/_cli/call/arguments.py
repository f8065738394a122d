"""Reading the arguments of a call: ``key=value``, a JSON object with names, or a JSON list in the order of the
signature.

They are checked against the method's schema, so that a mistake is reported before anything is called. Single values are
read in `rpcfw._cli.values`.
"""

from __future__ import annotations

import shlex
import sys
from collections.abc import Mapping, Sequence
from typing import Any

from rpcfw._cli.notation import parameters_of
from rpcfw._cli.output import suggestion
from rpcfw._cli.values import ValueProblem, ValueReader, content_of, parse_json
from rpcfw._core.interface import Schema
from rpcfw._core.text.text_input import TextError, text_of


def read_arguments(
    method: Schema,
    definitions: Mapping[str, Schema],
    typed: Sequence[str],
    *,
    document: str | None = None,
    stdin: bool = False,
) -> dict[str, Any]:
    """Read the arguments of a call, by name, as they are sent. ``key=value`` overrides a document.

    Args:
        method: the method's schema.
        definitions: of the service's schema, to which the method's schema refers.
        typed: the arguments on the command line: ``key=value`` each, or one JSON list or object with all of them.
        document: the value of ``--args``: a JSON object, or ``@FILE`` for a file with one.
        stdin: read that JSON object from stdin.

    Raises:
        ValueProblem: an argument cannot be read, is unknown, or is missing.
    """
    _check_encoding(typed if document is None else [*typed, document])
    reader = ValueReader(definitions)
    parameters = {p["name"]: p for p in method["parameters"] if not p.get("stream")}
    takes = ", ".join(parameters_of(method, definitions)) or "no arguments"
    path = f"{method['name']}({takes})"
    if stdin:
        if document is not None:
            raise ValueProblem("--args and --stdin both give the arguments; keep one of them")
        document, where = _decoded(sys.stdin.buffer.read(), "stdin"), "stdin"
    else:
        where = "--args"
        if document is not None and document.startswith("@"):
            where = f"--args {document}"
            document = _decoded(content_of(document, "--args"), where)
    named = {} if document is None else _object(document, where)
    if len(typed) == 1 and typed[0].lstrip()[:1] in ("[", "{"):
        if document is not None:
            raise ValueProblem(f"{where} and {typed[0]!r} both give the arguments; keep one of them")
        named, typed = _whole(typed[0], list(parameters), path), ()
    found = {
        name: reader.from_json(value, _known(parameters, name, path)["type"], name)
        for name, value in named.items()
    }
    seen: set[str] = set()
    for pair in typed:
        name, equals, text = pair.partition("=")
        name = name.strip()
        if not equals:
            fix = _as_pair(pair, [name for name in parameters if name not in seen])
            raise ValueProblem(f"{pair!r} is not key=value{fix}; the method is {path}")
        if name in seen:
            raise ValueProblem(f"{name!r} is given twice, the second time as {pair!r}; the method is {path}")
        seen.add(name)
        found[name] = reader.from_text(text, _known(parameters, name, path)["type"], name)
    missing = [name for name, parameter in parameters.items() if parameter["required"] and name not in found]
    if missing:
        raise ValueProblem(f"the argument {missing[0]!r} is missing; the method is {path}")
    return found


def _check_encoding(typed: Sequence[str]) -> None:
    """Refuse text that is not UTF-8. Python represents such bytes by surrogates."""
    for text in typed:
        try:
            text.encode()
        except UnicodeEncodeError:
            raise ValueProblem(f"{text!r} is not UTF-8; set terminal and locale to UTF-8") from None


def _as_pair(word: str, missing: Sequence[str]) -> str:
    """Suggest how to write an argument that lacks its ``key=``."""
    if "://" in word:
        return "; the server goes before the method, or after -e"
    if word in missing:
        return f"; write {word}=VALUE"
    return f"; write {missing[0]}={shlex.quote(word)}" if missing else ""


def _known(parameters: Mapping[str, Schema], name: str, path: str) -> Schema:
    if name not in parameters:
        streamed = (
            ""
            if f"{name}: AsyncIterator" not in path
            else f" beside the stream, whose items are read from stdin, or from a file by {name}=@FILE"
        )
        hint = suggestion(name, parameters)
        raise ValueProblem(f"there is no parameter {name!r}{streamed}; the method is {path}{hint}")
    return parameters[name]


def _decoded(data: bytes, where: str) -> str:
    try:
        return text_of(data)
    except TextError as error:
        raise ValueProblem(f"{where}, {error}") from None


def _object(text: str, where: str) -> dict[str, Any]:
    try:
        value = parse_json(text)
    except TextError as error:
        raise ValueProblem(f"{where} is not JSON: {error}") from None
    if not isinstance(value, dict):
        raise ValueProblem(
            f'{where} is {text.strip()[:40]!r}; give a JSON object of arguments by name: {{"key": ...}}'
        )
    return value


def _whole(text: str, names: Sequence[str], path: str) -> dict[str, Any]:
    """Read all arguments from one JSON object, or from a list in the order of the signature."""
    try:
        value = parse_json(text)
    except TextError as error:
        raise ValueProblem(f"{text[:40]!r} is not JSON: {error.reason}; the method is {path}") from None
    if isinstance(value, dict):
        return value
    if len(value) > len(names):
        raise ValueProblem(f"{text[:40]!r} has {len(value)} arguments, too many; the method is {path}")
    return dict(zip(names, value, strict=False))
