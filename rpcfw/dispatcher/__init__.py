"""Runs the calls of a server, for any protocol: HTTP, gRPC or rpcfw's own frames.

A protocol turns bytes into calls, and results into bytes. The dispatcher knows no bytes. It decides whether a call may
run, keeps its deadline and its memory, cancels it, and tells observers.
"""

from rpcfw.dispatcher.context import ServerContext
from rpcfw.dispatcher.dispatcher import Dispatcher
from rpcfw.dispatcher.methods import ServedMethod
from rpcfw.dispatcher.protocol import ServerProtocol

__all__ = ["Dispatcher", "ServedMethod", "ServerContext", "ServerProtocol"]
