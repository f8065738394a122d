"""Routers, which select the nodes that are eligible for a call."""

from rpcfw._imports import _keeper
from rpcfw.router.leader import ToLeader
from rpcfw.router.policy import Router
from rpcfw.router.sticky import Sticky
from rpcfw.router.subset import Subset, subset
from rpcfw.router.tag import ByTag
from rpcfw.router.version import ByVersion, Canary
from rpcfw.router.zone import PreferZone

__all__ = ["ByTag", "ByVersion", "Canary", "PreferZone", "Router", "Sticky", "Subset", "ToLeader", "subset"]

_keeper.keep(__name__)  # keeps these modules loaded even if `mock.patch.dict(sys.modules)` removes them
