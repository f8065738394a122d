"""The older path of `rpcfw.service_registration`, for programs that import from it."""

from rpcfw.service_registration import ListeningServer, Membership, register

Served = ListeningServer  # the older name

__all__ = ["ListeningServer", "Membership", "Served", "register"]
