"""The older path of `rpcfw.service_registration`, for programs that import from it."""

from rpcfw.service_registration import ListeningServer as Served
from rpcfw.service_registration import Membership, register

__all__ = ["Membership", "Served", "register"]
