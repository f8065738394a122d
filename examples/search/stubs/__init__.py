"""Client stubs and server skeletons of `examples.search.contract`; edit the interface, not this file.

Made by `rpcfw gen examples.search.contract -o examples/search/stubs`.
"""

from .contract import SearchBlockingStub, SearchSkeleton, SearchStub, is_bad_query

__all__ = ["SearchBlockingStub", "SearchSkeleton", "SearchStub", "is_bad_query"]
