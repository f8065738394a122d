"""The older path of `rpcfw.middleware.load_shedding`, for programs that import from it."""

from rpcfw.middleware.load_shedding import Shed

__all__ = ["Shed"]
