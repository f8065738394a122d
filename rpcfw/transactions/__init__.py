"""Sagas, TCC and a transactional outbox, stored in your service's own database.

Example:
    ```python
    async with transactions.saga():
        price = await stock.take("tea", 2)
        await payments.charge("ada", price)
    ```
"""

from rpcfw._imports import _keeper
from rpcfw.transactions._aborts import AbortReason
from rpcfw.transactions._application import Transactions
from rpcfw.transactions._context import Aborted, AlreadyStarted, Context, OutcomeUnknown, current, session
from rpcfw.transactions._log import Status
from rpcfw.transactions._markers import after_commit, cancel, compensate, confirm, inbox, reservation, step
from rpcfw.transactions._outbox import Topic
from rpcfw.transactions._store import Connection, Store

__all__ = [
    "AbortReason",
    "Aborted",
    "AlreadyStarted",
    "Connection",
    "Context",
    "OutcomeUnknown",
    "Status",
    "Store",
    "Topic",
    "Transactions",
    "after_commit",
    "cancel",
    "compensate",
    "confirm",
    "current",
    "inbox",
    "reservation",
    "session",
    "step",
]

# Keep these modules loaded even if a test restores an earlier `sys.modules`.
_keeper.keep(__name__)
