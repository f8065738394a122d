"""Recognizes lock files, which are Python modules that hold only data."""

from rpcfw._protocols.protobuf.lock import SUFFIX


def is_lock(name: str) -> bool:
    """Return whether a file name or a module name belongs to a lock file."""
    return name.endswith((SUFFIX, SUFFIX.removesuffix(".py")))
