"""The error of the code generator."""

from __future__ import annotations


class CodegenError(Exception):
    """Nothing was generated, for example because a module cannot be imported or a file belongs to the user.

    The message says how to fix it.
    """
