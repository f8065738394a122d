"""Escapes control characters in untrusted text, so that it cannot move the cursor or forge a line in a terminal.

`rpcfw._cli.output` applies it to everything the commands print, and the access log to its lines. Letters, spaces and
symbols of all scripts stay unchanged.
"""

_CONTROLS = [code for code in (*range(0x20), *range(0x7F, 0xA0)) if chr(code) not in "\t\n"]
_REORDERING = [*range(0x202A, 0x202F), *range(0x2066, 0x206A)]
"""Characters that change the display order of text (Unicode Technical Report 36, section 2.4)."""
_LINE_ENDS = [0x2028, 0x2029]
_SURROGATES = range(0xD800, 0xE000)
"""Lone surrogates, which occur in file names that are not valid UTF-8. Terminals cannot print them."""
_UNSAFE = [*_CONTROLS, *_REORDERING, *_LINE_ENDS]
_TEXT = {code: f"\\x{code:02x}" if code < 0x100 else f"\\u{code:04x}" for code in _UNSAFE}
_LINE = {**_TEXT, ord("\n"): "\\n"}
_CELL = dict.fromkeys([*_LINE, *_SURROGATES], "\N{REPLACEMENT CHARACTER}")
_JSON = {code: f"\\u{code:04x}" for code in _UNSAFE}


def as_text(text: str) -> str:
    """Escape the control characters in untrusted text for a terminal, keeping its line breaks."""
    return _escaped(text.replace("\r\n", "\n"), _TEXT)


def as_line(text: str) -> str:
    """Escape the control characters in untrusted text, including line breaks, so that it prints as one line."""
    return text if type(text) is str and text.isprintable() else _escaped(text, _LINE)


def as_cell(text: str) -> str:
    """Escape text for a table: each control character becomes one replacement character."""
    return text.translate(_CELL)


def as_json(document: str) -> str:
    """Escape the control characters in a JSON document so that it is safe to print. The JSON values are unchanged."""
    return _escaped(document, _JSON)


def _escaped(text: str, escapes: dict[int, str]) -> str:
    """Apply a table of escapes. The codec escapes surrogates, whose 2,048 entries would slow down the import."""
    return text.translate(escapes).encode(errors="backslashreplace").decode()
