"""A coordinator's unfinished transactions, with several schemes and the row locks that some of them need."""

from collections.abc import Sequence

import rpcfw
from examples.transactions.machine import State, locked
from examples.transactions.row_locks import RowLocks
from examples.transactions.scheme import Scheme
from rpcfw.transactions.coordinator import active
from rpcfw.transactions.coordinator.active import Log, Tell, taken_over, unknown

__all__ = ["ActiveTransactions", "taken_over", "unknown"]


class ActiveTransactions(active.ActiveTransactions):
    """The library's class, with the scheme chosen by the prefix of each gid.

    Attributes:
        locks: the row locks of all transactions.
    """

    def __init__(self, log: Log, schemes: Sequence[type[Scheme]], tell: Tell, keep_s: float) -> None:
        super().__init__(log, self._scheme_of, tell, keep_s)
        self.locks = RowLocks()
        self._schemes = {scheme.scheme: scheme for scheme in schemes}

    def release(self, gid: str) -> None:
        """Release the row locks that a transaction no longer needs. An open transaction keeps all its locks."""
        state = self.states.get(gid)
        if state is None or state.outcome != "open":
            self.locks.release(gid, set() if state is None else locked(state))

    def _scheme_of(self, gid: str) -> type[Scheme]:
        name = gid.partition("-")[0]
        if name not in self._schemes:
            known = ", ".join(self._schemes)
            raise rpcfw.RpcError(
                rpcfw.Code.INVALID_ARGUMENT, f"gid={gid!r} does not start with a known scheme: {known}"
            )
        return self._schemes[name]

    def _enter(self, state: State) -> None:
        super()._enter(state)
        self.locks.take(state.gid, locked(state))
        self.release(state.gid)
