"""Client stubs and server skeletons of `examples.search.contract`; edit the interface, not this file.

Made by `rpcfw gen examples.search.contract -o examples/search/stubs`.
"""

try:
    from .contract import SearchBlockingStub, SearchSkeleton, SearchStub, is_bad_query
except (ImportError, AttributeError, IndexError) as error:
    error.add_note("Interface changed? Run `rpcfw gen`.")
    raise

__all__ = ["SearchBlockingStub", "SearchSkeleton", "SearchStub", "is_bad_query"]
