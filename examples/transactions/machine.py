"""The transaction state machine, which the examples share with the library."""

from rpcfw.transactions.coordinator.machine import *  # noqa: F403
