"""Serves RPC methods over HTTP.

`connection` (HTTP/1.1) and `asgi` turn requests into `Exchange` objects. `gateway` routes each exchange to a method,
and `calls` passes it to the dispatcher and writes the response.
"""
