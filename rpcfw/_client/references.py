"""The parts of a server that a client needs for remote references.

`rpcfw.Ref` and `rpcfw.Remote` are imported from here. A program therefore loads these parts when it declares a
reference, instead of in the middle of a call. Other clients never load them.
"""

from rpcfw._core.references import Ref, Remote
from rpcfw._imports import _keeper
from rpcfw._protocols.dispatcher import Dispatcher
from rpcfw._protocols.dispatcher.gate import Gate
from rpcfw._protocols.native.server.limits import Limits
from rpcfw._server.executors import Executors
from rpcfw._server.references.objects import ExportedObjects
from rpcfw._server.references.table import References

__all__ = ["Dispatcher", "Executors", "ExportedObjects", "Gate", "Limits", "Ref", "References", "Remote"]

_keeper.keep(__name__)  # a client imports this module on first use
