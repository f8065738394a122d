"""Serves marked methods as tools of the Model Context Protocol, over its Streamable HTTP transport.

`tools` describes the methods, `messages` reads and writes JSON-RPC, and `calls` passes each request to the dispatcher.
No request depends on an earlier one, so any worker can answer it.
"""
