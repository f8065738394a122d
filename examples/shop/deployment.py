"""Settings, middleware and observers shared by all of the shop's servers and clients."""

import dataclasses
import logging
import os
from pathlib import Path

import rpcfw
from examples.shop.tokens import known_tokens
from examples.shop.traces import write_traces
from rpcfw.auth import Login
from rpcfw.middleware import Propagate
from rpcfw.telemetry import AccessLog, JsonFormatter, Tracing

HANDED_ON = ("authorization", "request-id")
"""Metadata that services pass on: the user's token, and the id of the HTTP request."""


@dataclasses.dataclass(frozen=True, slots=True)
class ServiceSettings:
    """Settings read from environment variables.

    Attributes:
        folder: the directory that contains the databases and keys.
        registry: URL of the service registry.
    """

    folder: Path
    registry: str

    @classmethod
    def from_environment(cls) -> ServiceSettings:
        """Read ``SHOP_FOLDER`` and ``SHOP_REGISTRY``."""
        return cls(Path(os.environ["SHOP_FOLDER"]), os.environ["SHOP_REGISTRY"])


def serve(name: str, service: object, settings: ServiceSettings) -> rpcfw.Server:
    """Create a server with authentication, an access log and tracing."""
    handler = logging.StreamHandler()
    handler.setFormatter(JsonFormatter())
    logging.basicConfig(level=logging.INFO, handlers=[handler])
    write_traces(name, settings.folder)
    return rpcfw.serve(
        service,
        middleware=[Login(known_tokens(settings.folder))],
        observers=[Tracing(), AccessLog(metadata=["request-id"])],
    )


def connect(settings: ServiceSettings) -> rpcfw.Client:
    """Create a client for all services. Its calls carry the current user's token."""
    return rpcfw.connect(settings.registry, middleware=[Propagate(*HANDED_ON)], observers=[Tracing()])
