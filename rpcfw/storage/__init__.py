"""Crash-safe file storage for journals.

Write your code against the `Storage` interface. `FileStorage` implements it with a directory on disk, and
`rpcfw.testing.SimStorage` implements it for simulations.
"""

from rpcfw._imports import _keeper
from rpcfw.storage.files import FileStorage
from rpcfw.storage.protocol import Storage

__all__ = ["FileStorage", "Storage"]

# Keep these modules loaded even if a test restores an earlier `sys.modules`.
_keeper.keep(__name__)
