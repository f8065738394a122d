"""Rejects a .env file that was joined from several, if that has hidden a setting.

If a.env has no final line break, `cat a.env b.env` appends the first line of b.env to a value or a comment, as in
`TITLE=TeaPORT=80`. That is valid syntax, so only the names of the settings reveal it.
"""

from __future__ import annotations

import io
import re

from dotenv.parser import parse_stream
from pydantic import BaseModel

from rpcfw.config.keys import names_of
from rpcfw.config.source import ConfigError

_ASSIGNMENT = r"""\s*(export )?[^\s=#\ufeff]+(\s*=\s*(["'])(\\.|[^\\])*?\3)?"""
"""Matches a variable's name, and its value if that is in quotes."""
_COMMENTED_OUT = r"[\s#]*(export )?[A-Z\d_]*"
_START = re.compile(f"{_ASSIGNMENT}|{_COMMENTED_OUT}", re.DOTALL)
"""Matches the part of a line that cannot hide a variable."""
_APPENDED = re.compile(r"""(?:(?<=[^\s#;,&?("'`A-Z_])|(?<=[^\s#]export ))([A-Z][A-Z\d_]*)(=[^=\s])?""")
"""Matches capitals that follow other text without a separator. Group 2 is present if they are assigned a value."""


def check_not_joined(source: str, text: str, model: type[BaseModel]) -> None:
    """Raise ConfigError if a value or comment in the text of a .env file hides a variable of a settings class."""
    prefix = str(model.model_config.get("env_prefix", ""))
    names = [(prefix + name).upper() for name in model.model_fields]
    for name, field in model.model_fields.items():
        names += [alias.upper() for alias in names_of(name, field) if alias != name]
    for binding in parse_stream(io.StringIO(text)):
        line = binding.original.line + binding.original.string.rstrip().count("\n")
        rest = _START.sub("=", binding.original.string, count=1)
        if "\N{BYTE ORDER MARK}" in rest:
            raise ConfigError(source, "", f"line {line}: replace the byte order mark with a line break")
        for capitals, value in _APPENDED.findall(rest):
            # Two underscores separate the name of a table from the keys inside it.
            hidden = [name for name in names if capitals.endswith(name) or f"{name}__" in capitals]
            if value and hidden:
                fix = "start a new line before it, or quote the value if it belongs there"
                raise ConfigError(source, "", f"line {line}: {hidden[0]} is in the middle of the line; {fix}")
