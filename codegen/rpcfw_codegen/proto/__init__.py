"""Generates .proto files from interfaces and interfaces from .proto files, and compares protobuf wire formats."""

import importlib

from rpcfw_codegen.errors import CodegenError


def require_protobuf(module: str = "google.protobuf") -> None:
    """Raise CodegenError if a module of the `proto` extra is not installed."""
    try:
        importlib.import_module(module)
    except ImportError as error:
        raise CodegenError(
            f"this command requires {module}; install it with: pip install 'rpcfw[proto]'"
        ) from error
