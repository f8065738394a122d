"""The service through which a coordinator completes or undoes the steps of another service."""

from __future__ import annotations

import functools
from typing import Annotated

import msgspec

from rpcfw._core.call import current_call
from rpcfw._core.interface import method, service
from rpcfw._core.text.logs import get_logger
from rpcfw.errors import Code, RpcError
from rpcfw.transactions._context import DATABASE_KEY
from rpcfw.transactions._participant import ABSENT, ABSENT_IN_COPY, ELSEWHERE, FOUND, Participant
from rpcfw.transactions._store import describe

_logger = get_logger("rpcfw.transactions")


class Branches:
    """Completes or undoes steps. Only coordinators should call this service."""

    _is_internal = True  # HTTP and gRPC expose it only by name

    def __init__(self, participant: Participant, role: str | None) -> None:
        self._participant, self._role = participant, role

    @method(idempotent=True)
    async def database(self) -> str:
        """Return the random ID of the database that stores this server's steps."""
        return self._participant.database

    @method(idempotent=True)
    async def act(
        self,
        id: str,
        branch: Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{32}$")],
        step: str,
        action: Annotated[str, msgspec.Meta(pattern="^(complete|undo)$")],
    ) -> str:
        """Run a step's follow-up. Return "" on success, or the reason why it can never succeed.

        With the metadata `saga-database`, the result is "found", "absent", "absent in copy" or "elsewhere".
        """
        call = current_call()
        if self._role is not None and self._role not in call.principal.roles:
            raise RpcError(
                Code.PERMISSION_DENIED,
                f"{call.method.path} requires the role {self._role!r}, which {call.principal.name!r} does not have",
            )
        database, own = call.metadata.get(DATABASE_KEY), self._participant.database
        if database and str(database).partition(".")[0] != own.partition(".")[0]:
            return ELSEWHERE
        try:
            reply = await self._participant.act(call, id, branch, step, action)
            if (
                reply == ABSENT and database and database != own
            ):  # the original of this copy may have the step
                return ABSENT_IN_COPY
            return "" if database is None and reply in (FOUND, ABSENT) else reply
        except Exception as error:
            _logger.warning(
                "%r: %s of %r failed", id, action, step, exc_info=not isinstance(error, TimeoutError)
            )
            # This code does not trip the coordinator's circuit breaker, which would also delay other transactions.
            raise RpcError(Code.ABORTED, describe(error)) from None


@functools.cache
def branches_of(name: str) -> type[Branches]:
    """Return the class for a service. Each has its own name, so that a registry finds the right servers."""
    return service(f"{name}.Transactions")(type("Branches", (Branches,), {"__doc__": Branches.__doc__}))
