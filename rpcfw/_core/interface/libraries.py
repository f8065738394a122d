"""What msgspec and annotated_types define, for comparing with, without importing either library.

An object of such a class exists only in a program that has imported the library, so `sys.modules` has it.
"""

from __future__ import annotations

import sys
from typing import Any


def if_loaded(module: str, name: str) -> Any:
    """What a module calls so. Where that is not imported, an empty tuple: nothing is it, or an instance of it."""
    return getattr(sys.modules.get(module), name, ())
