"""The two ends of a connection: calls become frames on a link, and frames become calls."""

from rpcfw.connection.client import ClientConnection
from rpcfw.connection.exchange import MethodTable as Table  # the older name
from rpcfw.connection.server import ServerConnection
from rpcfw.dispatcher import Dispatcher as Load
from rpcfw.dispatcher import ServedMethod as Entry

__all__ = ["ClientConnection", "Entry", "Load", "ServerConnection", "Table"]
