"""State that `rpcfw check` shares with generated stubs. The code generator cannot import the layer of the stubs."""

from contextvars import ContextVar

allows_stale_stubs: ContextVar[bool] = ContextVar("rpcfw_allows_stale_stubs", default=False)
"""Set by `rpcfw check`, which imports a package only to read its interfaces."""
