"""Client stubs and server skeletons of `bakery.contract`; edit the interface, not this file.

Made by `rpcfw gen tests/released/r2026_12_5/programs/bakery/contract.py -o tests/released/r2026_12_5/programs/bakery/stubs`.
"""

from .contract import CounterBlockingStub, CounterSkeleton, CounterStub, is_sold_out

__all__ = ["CounterBlockingStub", "CounterSkeleton", "CounterStub", "is_sold_out"]
