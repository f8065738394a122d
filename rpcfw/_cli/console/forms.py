"""Describes a service for the page, and converts the text of its form to arguments.

Values travel between the page and the console as text, because JavaScript rounds 64-bit integers.
"""

import json
from collections.abc import AsyncIterator, Mapping
from typing import Any

from rpcfw._cli.notation import messages, remarks, signature
from rpcfw._cli.samples import Sampler
from rpcfw._cli.values import ValueProblem, ValueReader, parse_json
from rpcfw._core.interface import CallKind, Schema
from rpcfw._core.interface.notation import spell
from rpcfw._core.text.text_input import TextError


class _FormReader(ValueReader):
    def from_text(self, text: str, schema: Schema, path: str) -> Any:
        """Parse a value as on the command line, except that ``@FILE`` is ordinary text and never reads a file."""
        if text.startswith("@"):
            return self.from_json(text, schema, path)
        return super().from_text(text, schema, path)


def documentation(schema: Schema) -> dict[str, Any]:
    """Return the docstrings, signatures, form fields and message types of a service."""
    definitions = schema["definitions"]

    def field(parameter: Schema) -> dict[str, Any]:
        sample = Sampler(definitions).of(parameter["type"])
        is_stream = bool(parameter.get("stream"))
        return {
            "name": parameter["name"],
            "type": spell(parameter["type"], definitions),
            "required": parameter["required"],
            "stream": is_stream,
            "multiline": is_stream or isinstance(sample, dict | list),
            "sample": sample if isinstance(sample, str) and not is_stream else json.dumps(sample),
        }

    methods = [
        {
            "name": name,
            "doc": method["doc"],
            "signature": signature(method, definitions),
            "streams": CallKind(method["kind"]).streams_out,
            "remarks": remarks(method),
            "fields": [field(parameter) for parameter in method["parameters"]],
        }
        for name, method in schema["methods"].items()
    ]
    return {"doc": schema["doc"], "methods": methods, "messages": messages(schema, schema["methods"])}


def arguments_of(
    method: Schema, definitions: Mapping[str, Schema], form: Mapping[str, str]
) -> dict[str, Any]:
    """Return the arguments in a form. Empty optional fields are omitted. Raises ValueProblem."""
    reader, found = _FormReader(definitions), dict[str, Any]()
    for parameter in method["parameters"]:
        name, schema = parameter["name"], parameter["type"]
        text = form.get(name, "")
        if parameter.get("stream"):
            lines = [line for line in text.split("\n") if line.strip()]
            try:
                found[name] = _stream([reader.from_json(parse_json(line), schema, name) for line in lines])
            except TextError as error:
                raise ValueProblem(f"{name} must have one JSON value per line: {error}") from None
        elif text or parameter["required"]:
            found[name] = reader.from_text(text, schema, name)
    return found


async def _stream(items: list[Any]) -> AsyncIterator[Any]:
    for item in items:
        yield item
