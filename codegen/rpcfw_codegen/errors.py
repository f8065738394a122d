"""The exception raised by the code generator."""


class CodegenError(Exception):
    """Raised when code generation fails, for example because a module cannot be imported.

    No files are written. The message explains how to fix the problem.
    """
