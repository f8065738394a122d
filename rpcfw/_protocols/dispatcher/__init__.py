"""Runs the calls of a server, for any protocol: HTTP, gRPC or rpcfw's own frames.

A protocol turns bytes into calls, and results into bytes. The dispatcher knows no bytes. It decides whether a call may
run, keeps its deadline and its memory, cancels it, and tells observers.
"""

from rpcfw._protocols.dispatcher.context import ServerContext
from rpcfw._protocols.dispatcher.dispatcher import Dispatcher
from rpcfw._protocols.dispatcher.methods import ServedMethod
from rpcfw._protocols.dispatcher.protocol import ServerProtocol

__all__ = ["Dispatcher", "ServedMethod", "ServerContext", "ServerProtocol"]
