"""Client stubs and server skeletons of `bakery.contract`; edit the interface, not this file.

Made by `rpcfw gen tests/released/r2027_01_7/programs/bakery/contract.py -o tests/released/r2027_01_7/programs/bakery/stubs`.
"""

try:
    from .contract import CounterBlockingStub, CounterSkeleton, CounterStub, is_sold_out
except (ImportError, AttributeError, IndexError) as error:
    error.add_note("Interface changed? Run `rpcfw gen`.")
    raise

__all__ = ["CounterBlockingStub", "CounterSkeleton", "CounterStub", "is_sold_out"]
