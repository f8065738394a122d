"""The exception raised by the code generator."""

from __future__ import annotations


class CodegenError(Exception):
    """Raised if code generation fails, for example on an import error or to avoid overwriting a user's file.

    No files are written. The message explains how to fix the problem.
    """
