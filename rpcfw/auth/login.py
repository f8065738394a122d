"""Login, the middleware of servers that identifies callers, and checks whether they may call the method."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, ClassVar, Final

from rpcfw._core.call import Call, Handler
from rpcfw._core.checks.arguments import check_function, check_instance, check_text
from rpcfw._core.interface import Marker, MethodSpec, names_of_extensions, spec_of
from rpcfw._core.principal import NOBODY, ON_BEHALF_OF, Principal
from rpcfw.auth.credentials import credentials_of, refused
from rpcfw.auth.rules import AccessRule
from rpcfw.auth.verifiers import combine_verifiers
from rpcfw.errors import Code, RpcError

Authenticator = Callable[[Call], Principal | Awaitable[Principal | None] | None]
"""Identifies the caller: returns a principal, or None if the call has no credentials of this kind.

For wrong credentials it raises an RpcError, usually made by `refused`. Then the call fails, whatever other credentials
it has.
"""

_Roles = tuple[tuple[str, ...], ...]
_UNKNOWN: Final[_Roles] = (("not looked up yet",),)


class Login:
    """Middleware of a server that lets nobody call a method without credentials, unless that is ``@public``.

        rpcfw.serve(Shop(), middleware=[Login(StaticTokens.of_file("tokens.json"))])

    Unknown callers are refused with UNAUTHENTICATED, and callers without a role that ``@requires`` names with
    PERMISSION_DENIED. rpcfw's own services, for reflection and health, need a login as well. Put `Login` before all
    middleware that does expensive work. For a public method wrong credentials are ignored, so that a client whose token
    has expired can get a new one.

    Args:
        authenticators: are asked in this order, until one identifies the caller. With several `JwtTokens`, a token is
            valid if any of them accepts it.
        rules: for services that you cannot decorate: ``{rpcfw.health.Health: public}``. A service that extends one
            of these has its rule at the methods that it inherits.
        delegates: a role. Services with this role may call on behalf of users, and are trusted to state their names and
            roles; see `OnBehalf`. By default no service may.
    """

    handles: ClassVar[tuple[type[Marker], ...]] = (AccessRule,)
    """The markers that this middleware implements."""

    def __init__(
        self,
        *authenticators: Authenticator,
        rules: Mapping[type, AccessRule] | None = None,
        delegates: str | None = None,
    ) -> None:
        if not authenticators:
            raise TypeError("Login() knows nobody: give it an authenticator, such as StaticTokens(...)")
        for number, authenticator in enumerate(authenticators):
            check_function(authenticator, f"authenticators[{number}]", "a call", "StaticTokens(...)")
        for interface, rule in (rules or {}).items():
            check_instance(rule, f"rules[{interface!r}]", AccessRule, "rpcfw.auth.public")
        if delegates is not None:
            check_text(delegates, "delegates", '"gateway"')
        self.authenticators = authenticators
        self._rules = {
            spec_of(interface).name: (spec_of(interface), rule) for interface, rule in (rules or {}).items()
        }
        self._delegates = delegates
        self._roles_of: dict[MethodSpec, _Roles | None] = {}

    @property
    def authenticators(self) -> tuple[Authenticator, ...]:
        """The authenticators, in the order in which they are asked."""
        return self._authenticators

    @authenticators.setter
    def authenticators(self, authenticators: tuple[Authenticator, ...]) -> None:
        self._authenticators = authenticators
        self._chain = combine_verifiers(authenticators)

    def __call__(self, handler: Handler) -> Handler:
        """Wrap a handler."""
        admit = self.admit

        async def check(call: Call) -> Any:
            context = call.server_context
            if context is None:
                raise RpcError(
                    Code.FAILED_PRECONDITION,
                    "Login is a middleware of servers; a client logs in with middleware=[BearerToken(...)]",
                    executed=False,
                )
            context.principal = await admit(call)
            return await handler(call)

        return check

    async def admit(self, call: Call) -> Principal:
        """Identify the caller. Raises RpcError if the call is not allowed."""
        method = call.method
        needed = self._roles_of.get(method, _UNKNOWN)
        if needed is _UNKNOWN:
            needed = self._roles_of[method] = self._find_roles(method)
        principal = NOBODY
        try:
            for authenticate in self._chain:
                found = authenticate(call)
                if found is not None and not isinstance(found, Principal):
                    found = await found
                if found is not None and found.name:
                    principal = self._on_behalf(call, found)
                    break
        except RpcError:
            if needed is not None:
                raise
        if needed is None:
            return principal
        if not principal.name:
            raise refused(
                "the credentials of this call are not known here: this server has no such token or user"
                if "authorization" in call.metadata
                else "this server wants a login, and the call has no credentials: give the client "
                "middleware=[rpcfw.auth.BearerToken(...)], or a command --token-file"
            )
        for roles in needed:
            if principal.roles.isdisjoint(roles):
                wanted = " or ".join(map(repr, roles))
                raise RpcError(
                    Code.PERMISSION_DENIED,
                    f"{method.path} wants the role {wanted}, which {principal.name!r} does not have",
                    executed=False,
                )
        return principal

    def _find_roles(self, method: MethodSpec) -> _Roles | None:
        """Groups of roles, of which a caller needs one each; None for a public method."""
        rules = [marker for marker in method.markers if isinstance(marker, AccessRule)]
        rules = rules or self._given_rules(method)
        if any(rule.is_public for rule in rules):
            return None
        return tuple(rule.roles for rule in rules if rule.roles)

    def _given_rules(self, method: MethodSpec) -> list[AccessRule]:
        """From `rules`: that of the method's service, or else that of the nearest interface that has the method."""
        if method.service in self._rules:
            return [self._rules[method.service][1]]
        bases = [
            (spec.interface, rule)
            for spec, rule in self._rules.values()
            if method.name in spec.methods and method.service in names_of_extensions(spec.interface)
        ]
        overridden = {base for interface, _ in bases for base in interface.__mro__[1:]}
        rules = [rule for interface, rule in bases if interface not in overridden]
        return [rule for rule in rules if not rule.is_public] or rules

    def _on_behalf(self, call: Call, caller: Principal) -> Principal:
        stated = credentials_of(call).on_behalf_of
        if stated is None:
            return caller
        if self._delegates is None or self._delegates not in caller.roles:
            needed = "" if self._delegates is None else f": it lacks the role {self._delegates!r}"
            raise RpcError(
                Code.PERMISSION_DENIED,
                f"{caller.name!r} may not call on behalf of others here{needed}",
                executed=False,
            )
        try:
            user = json.loads(stated)
            name, roles = user["name"], user["roles"]
            if not (
                name and isinstance(roles, list) and all(isinstance(text, str) for text in (name, *roles))
            ):
                raise ValueError
        except (ValueError, TypeError, KeyError, RecursionError):
            raise refused(
                f"the metadata {ON_BEHALF_OF!r} does not name a user; send it by OnBehalf()"
            ) from None
        return Principal(name, frozenset(roles), expires_at=caller.expires_at, actor=caller)
