"""`Principal`, the authenticated caller of a call."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping, Set
from typing import Any, Final


@dataclasses.dataclass(frozen=True, slots=True)
class Principal:
    """An authenticated user or service.

    Attributes:
        name: the name of the user or service; empty for a caller without a login.
        roles: the roles that ``@requires`` checks.
        claims: further data from the credentials, such as the claims of a JSON Web Token.
        expires_at: when the credentials expire, in seconds since 1970; `math.inf` for never.
        actor: the service that calls on behalf of this user; None if the user calls directly.
    """

    name: str
    roles: Set[str] = frozenset()
    claims: Mapping[str, Any] = dataclasses.field(default_factory=dict, compare=False)
    expires_at: float = dataclasses.field(default=math.inf, compare=False)
    actor: Principal | None = None

    def __post_init__(self) -> None:
        roles: Any = self.roles
        if isinstance(roles, str):
            raise TypeError(f"roles={roles!r} is one text: write roles={{{roles!r}}}")
        object.__setattr__(self, "roles", frozenset(roles))

    def __bool__(self) -> bool:
        """Whether the caller is logged in."""
        return bool(self.name)


NOBODY: Final = Principal("")
"""A caller without credentials."""

ON_BEHALF_OF: Final = "on-behalf-of"
"""The metadata with the user on whose behalf a service calls. `rpcfw.auth.Login` reads it. Part of the protocol."""
