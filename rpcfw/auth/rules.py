"""Access control decorators, enforced by `Login`."""

from __future__ import annotations

from typing import Final

from rpcfw._core.interface import Marker
from rpcfw.errors import InterfaceError


class AccessRule(Marker, schema_name="access", middleware="rpcfw.auth.Login(...)"):
    """An access rule for a method or service, created with ``@requires(...)`` or ``@public``.

    Attributes:
        roles: The caller needs at least one of these roles. If empty, any authenticated caller is allowed.
        is_public: Whether unauthenticated callers are allowed.
    """

    roles: tuple[str, ...] = ()
    is_public: bool = False

    def __repr__(self) -> str:
        return "@public" if self.is_public else f"@requires({', '.join(map(repr, self.roles))})"


def requires(*roles: str) -> AccessRule:
    """Restrict a method to callers that have at least one of the given roles.

    Without arguments, any authenticated caller is allowed. If you stack several rules, the caller must satisfy all of
    them. To set a default for the methods that have no rule, decorate the class, below ``@rpcfw.service``.

    Raises:
        InterfaceError: If a role is not a non-empty string.

    Example:
        ```python
        @requires("admin", "support")
        async def refund(self, order_id: int) -> None: ...
        ```
    """
    for role in roles:
        if not isinstance(role, str) or not role:
            raise InterfaceError(f"a role must be a non-empty string, as in @requires('admin'), got {role!r}")
    return AccessRule(roles)


public: Final = AccessRule(is_public=True)
"""A decorator that allows calls without authentication. Callers with valid credentials are still identified."""
