"""Crash-safe files, for journals.

Programs use the interface `Storage`. `FileStorage` implements it in a directory, and `SimStorage` in `rpcfw.testing` in
a simulation.
"""

from rpcfw.storage.files import FileStorage
from rpcfw.storage.protocol import Storage

__all__ = ["FileStorage", "Storage"]
