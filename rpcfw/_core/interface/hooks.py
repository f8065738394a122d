"""Base classes for the markers, services, middleware and authenticators that rpcfw treats specially.

Servers and protocols use these instead of the subclasses, which are in higher layers or only imported on first use.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from rpcfw._core.checks.capabilities import provides
from rpcfw._core.interface.kinds import Schema
from rpcfw._core.interface.markers import Marker
from rpcfw._core.interface.spec import MethodSpec, ServiceSpec


class ContractMarker(Marker):
    """A marker that callers depend on, such as a route, so that `rpcfw check` must report changes to it."""

    def _contract(self, method: MethodSpec, /) -> Schema:
        """Return the entries to add to the method's schema."""
        raise NotImplementedError


class InternalService:
    """An interface of rpcfw's own whose name has no reserved prefix."""


def is_reserved(service: ServiceSpec) -> bool:
    """Return whether rpcfw itself declares a service."""
    return issubclass(service.interface, InternalService) or service.name.startswith(("raft.", "rpcfw."))


class ServerHooks:
    """Middleware that takes part in the setup of its server."""

    def _add_services(self, specs: Sequence[ServiceSpec]) -> None:
        """Record the services of a new server."""

    def _recognizer(self, method: MethodSpec) -> Callable[[bytes], bool] | None:
        """Return a test of whether encoded metadata has a known token, or None if the method requires none."""
        return None


class IssuerList:
    """An authenticator that knows which issuers its tokens can come from."""

    @property
    def _accepted_issuers(self) -> Sequence[str]:
        """The configured issuers, or two placeholders that are not URLs if there can be any number of them."""
        raise NotImplementedError


def issuers_of(authenticator: object) -> Sequence[str]:
    """Return the issuers that an authenticator accepts, if it lists them."""
    issuers = authenticator._accepted_issuers if provides(authenticator, IssuerList) else ()
    return issuers if isinstance(issuers, Iterable) else ()  # the attribute of a mock is not iterable
