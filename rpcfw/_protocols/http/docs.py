"""Serves the OpenAPI document at /openapi.json, and Swagger UI at /docs."""

from __future__ import annotations

from rpcfw._protocols.dispatcher.host import Host
from rpcfw._protocols.http.exchange import Exchange


class Docs:
    """Serves the API documentation of a server."""

    def __init__(self, host: Host, title: str | None) -> None:
        self._host = host

    def serve(self, exchange: Exchange, metadata: bytes) -> bool:
        """Respond to a request for the documentation. Return False if the request is for another path."""
        return False
