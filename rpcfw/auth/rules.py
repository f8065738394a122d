"""Decorators that say who may call a method. `Login` enforces them."""

from __future__ import annotations

from typing import Final

from rpcfw._core.interface import Marker
from rpcfw.errors import InterfaceError


class AccessRule(Marker, schema_name="access", middleware="rpcfw.auth.Login(...)"):
    """What a caller needs. Write ``@requires(...)`` or ``@public``.

    Attributes:
        roles: any one of these is enough; without roles a login is.
        is_public: no login is needed.
    """

    roles: tuple[str, ...] = ()
    is_public: bool = False

    def __repr__(self) -> str:
        return "@public" if self.is_public else f"@requires({', '.join(map(repr, self.roles))})"


def requires(*roles: str) -> AccessRule:
    """Let only callers with one of these roles call a method; without arguments, all callers that are logged in.

        @requires("admin", "support")
        async def refund(self, order_id: int) -> None: ...

    Above a class, and below ``@rpcfw.service``, it applies to all methods without a rule. Of two rules both apply.
    """
    for role in roles:
        if not isinstance(role, str) or not role:
            raise InterfaceError(f"requires({role!r}): a role is a text, as in @requires('admin')")
    return AccessRule(roles)


public: Final = AccessRule(is_public=True)
"""Lets everybody call a method: ``@public``. Callers that are logged in are identified there as well."""
