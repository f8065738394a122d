"""Formats docstrings for generated code, quoted, escaped and indented in `ruff format` style."""

import inspect


def docstring(text: str, indent: int) -> list[str]:
    """Return the source lines of a docstring, or an empty list if there is no text."""
    body, prefix = _escaped(_tidied(text))
    if not body:
        return []
    first, *others = body.split("\n")
    margin = " " * indent
    if not others:
        gap = " " if _ends_open(first) else ""
        return [f'{margin}{prefix}"""{_opened(first)}{gap}"""']
    return [
        f'{margin}{prefix}"""{_opened(first)}',
        *(f"{margin}{line}" if line else "" for line in others),
        f'{margin}"""',
    ]


def _tidied(text: str) -> str:
    """Remove common indentation and trailing whitespace from a docstring."""
    while (tidy := "\n".join(line.rstrip() for line in inspect.cleandoc(text).split("\n"))) != text:
        text = tidy
    return text


def _opened(first: str) -> str:
    return f" {first}" if first.startswith('"') else first


def _ends_open(line: str) -> bool:
    """Return whether a docstring line ends with an unescaped quote or backslash."""
    backslashes = len(line[:-1]) - len(line[:-1].rstrip("\\"))
    return line[-1:] in ('"', "\\") and backslashes % 2 == 0


def _escaped(text: str) -> tuple[str, str]:
    """Escape triple quotes and unprintable characters. Return the text and the string prefix that it needs."""
    printable = all(character.isprintable() or character == "\n" for character in text)
    if printable and '"""' not in text:
        return text, "r" if "\\" in text else ""
    escaped = text.replace("\\", "\\\\").replace('"""', r"\"\"\"")
    pieces = (
        piece if piece.isprintable() or piece == "\n" else piece.encode("unicode_escape").decode()
        for piece in escaped
    )
    return "".join(pieces), ""
