"""Parses call arguments given as ``key=value`` pairs, a JSON object or a JSON list.

Arguments are checked against the method's schema before the call is made. Individual values are parsed in
`rpcfw._cli.values`.
"""

import shlex
import sys
from collections.abc import Mapping, Sequence
from typing import Any

from rpcfw._cli.notation import parameters_of
from rpcfw._cli.output import suggestion
from rpcfw._cli.values import ValueProblem, ValueReader, content_of, parse_json, with_field_names
from rpcfw._core.custom_types.messages import message_type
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
    """Return a call's arguments as a dictionary. ``key=value`` pairs override values from a JSON document.

    Args:
        method: The method's schema.
        definitions: The type definitions from the service's schema.
        typed: The command line arguments: ``key=value`` pairs, or a single JSON list or object.
        document: The value of ``--args``: a JSON object, or ``@FILE``.
        stdin: Read the JSON object from stdin instead.

    Raises:
        ValueProblem: If an argument is invalid, unknown or missing.
    """
    _check_encoding(typed if document is None else [*typed, document])
    reader = ValueReader(definitions)
    parameters = {p["name"]: p for p in method["parameters"] if not p.get("stream")}
    takes = ", ".join(parameters_of(method, definitions)) or "no arguments"
    signature = f"{method['name']}({takes})"
    document, where = _read_document(document, stdin=stdin)
    named = {} if document is None else _object(document, where)
    if len(typed) == 1 and typed[0].lstrip()[:1] in ("[", "{"):
        if document is not None:
            raise ValueProblem(
                f"cannot combine {where} with the JSON arguments {typed[0]!r}; pass the arguments only once"
            )
        named, typed = _json_arguments(typed[0], list(parameters), signature), ()
    found = {
        name: reader.from_json(value, _parameter_named(parameters, name, signature, reader)["type"], name)
        for name, value in with_field_names(named, method["parameters"]).items()
    }
    seen: set[str] = set()
    for pair in typed:
        name, equals, text = pair.partition("=")
        name = _declared_name(name.strip(), method)
        if not equals:
            fix = _as_pair(
                pair, {name: each for name, each in parameters.items() if name not in seen}, reader
            )
            raise ValueProblem(
                f"invalid argument {pair!r}: expected key=value{fix}; method signature: {signature}"
            )
        if name in seen:
            raise ValueProblem(f"duplicate argument {name!r} in {pair!r}; method signature: {signature}")
        seen.add(name)
        parameter = _parameter_named(parameters, name, signature, reader)
        found[name] = reader.from_text(text, parameter["type"], name)
    missing = [name for name, parameter in parameters.items() if parameter["required"] and name not in found]
    if missing:
        fix = _as_model(parameters[missing[0]], reader)
        raise ValueProblem(f"missing required argument {missing[0]!r}{fix}; method signature: {signature}")
    return found


def _declared_name(name: str, method: Schema) -> str:
    """Translate a parameter's protobuf JSON name, such as orderId. Any other name is returned unchanged."""
    (declared,) = with_field_names({name: None}, method["parameters"])
    return declared


def _read_document(option: str | None, *, stdin: bool) -> tuple[str | None, str]:
    """Return the JSON text from ``--args`` or ``--stdin``, if any, and its origin for error messages."""
    if stdin:
        if option is not None:
            raise ValueProblem("--args cannot be combined with --stdin")
        return _decoded(sys.stdin.buffer.read(), "stdin"), "stdin"
    if option is not None and option.startswith("@"):
        where = f"--args {option}"
        return _decoded(content_of(option, "--args"), where), where
    return option, "--args"


def with_messages(schema: Schema) -> Any:
    """Return a service's schema for `ValueReader`, in which each message has the kind "message" and a "codec".

    The ``_pb2`` messages of native calls then use protobuf's JSON. Without protobuf, they remain bytes.
    """
    if "proto_files" not in schema:
        return schema
    try:
        from google.protobuf.message_factory import GetMessageClass

        from rpcfw._protocols.protobuf.descriptors import messages_in_schema
    except ImportError:
        return schema
    descriptors = messages_in_schema(schema)

    def replaced(part: Any) -> Any:
        if not isinstance(part, dict):
            return [*map(replaced, part)] if isinstance(part, list) else part
        if part.get("kind") == "bytes" and (descriptor := descriptors.get(part.get("message", ""))):
            return {**part, "kind": "message", "codec": message_type(GetMessageClass(descriptor))}
        return {key: replaced(each) for key, each in part.items()}

    return replaced(schema)


def read_data(text: str) -> str:
    """Return the text of ``--data``, which is read from stdin for ``@`` and from a file for ``@FILE``."""
    if not text.startswith("@"):
        return text
    return _decoded(sys.stdin.buffer.read() if text == "@" else content_of(text, "--data"), f"--data {text}")


def _check_encoding(typed: Sequence[str]) -> None:
    """Reject arguments that are not valid UTF-8. Python represents invalid bytes as surrogates."""
    for text in typed:
        try:
            text.encode()
        except UnicodeEncodeError:
            raise ValueProblem(
                f"{text!r} is not valid UTF-8; set your terminal and locale to UTF-8"
            ) from None


def _as_pair(word: str, missing: Mapping[str, Schema], reader: ValueReader) -> str:
    """Suggest the ``key=value`` form for an argument that was given without a key."""
    if "://" in word:
        return "; specify the server URL before the method name, or use -e URL"
    if word in missing:
        return _as_model(missing[word], reader) or f"; use {word}=VALUE"
    if not missing:
        return ""
    first = next(iter(missing))
    return _as_model(missing[first], reader) or f"; use {first}={shlex.quote(word)}"


def _as_model(parameter: Schema, reader: ValueReader) -> str:
    """Suggest how to write the argument for a model parameter. Return an empty string for another parameter."""
    example = reader.model_example(parameter)
    return f"; write a model as JSON, such as {example}" if example else ""


def _parameter_named(
    parameters: Mapping[str, Schema], name: str, signature: str, reader: ValueReader
) -> Schema:
    if name not in parameters:
        # `parameters` omits a stream parameter, so it can only be recognized in the text of the signature.
        streamed = (
            ""
            if f"{name}: AsyncIterator" not in signature
            else f"; stream items are read from stdin, or from a file with {name}=@FILE"
        )
        models = [each for each in parameters.values() if reader.is_part_of(name, each)]
        as_model = _as_model(models[0], reader) if models else ""
        hints = as_model + suggestion(name, parameters)
        raise ValueProblem(f"unknown parameter {name!r}{streamed}; method signature: {signature}{hints}")
    return parameters[name]


def _decoded(data: bytes, where: str) -> str:
    try:
        return text_of(data)
    except TextError as error:
        raise ValueProblem(f"failed to read {where}: {error}") from None


def _object(text: str, where: str) -> dict[str, Any]:
    try:
        value = parse_json(text)
    except TextError as error:
        raise ValueProblem(f"invalid JSON in {where}: {error}") from None
    if not isinstance(value, dict):
        raise ValueProblem(f'{where} must be a JSON object such as {{"key": ...}}, got {text.strip()[:40]!r}')
    return value


def _json_arguments(text: str, names: Sequence[str], signature: str) -> dict[str, Any]:
    """Parse a JSON object of keyword arguments, or a JSON list of positional arguments, into a dictionary."""
    try:
        value = parse_json(text)
    except TextError as error:
        raise ValueProblem(
            f"invalid JSON {text[:40]!r}: {error.reason}; method signature: {signature}"
        ) from None
    if isinstance(value, dict):
        return value
    if len(value) > len(names):
        raise ValueProblem(
            f"too many arguments in {text[:40]!r}: expected at most {len(names)}, got {len(value)}; "
            f"method signature: {signature}"
        )
    return dict(zip(names, value, strict=False))
