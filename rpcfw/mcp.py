"""Serve methods as tools for AI agents, over the Model Context Protocol (MCP).

Example:
    ```python
    server = rpcfw.serve(Greeter(), protocols=[rpcfw.mcp.Mcp()])
    ```
"""

from rpcfw._imports import _keeper
from rpcfw._protocols.mcp.markers import tool
from rpcfw._protocols.mcp.media import Media
from rpcfw._protocols.mcp.protocol import Mcp

__all__ = ["Mcp", "Media", "tool"]

Media.__module__ = __name__  # generated code imports a class from its module

_keeper.keep(__name__)  # restores this module if a test resets `sys.modules`
