"""Embed recorded data in a self-contained HTML page."""

import json
from pathlib import Path
from typing import Any


def as_html(template: Path, data: Any) -> str:
    """Render a template, replacing ``@DATA@`` in its JSON script element with `data`.

    The output is deterministic, and strings are escaped so that they cannot be interpreted as HTML.
    """
    packed = json.dumps(data, separators=(",", ":"))
    for character in "&<>":  # escape HTML markup
        packed = packed.replace(character, f"\\u{ord(character):04x}")
    return template.read_text(encoding="utf-8").replace("@DATA@", packed, 1)
