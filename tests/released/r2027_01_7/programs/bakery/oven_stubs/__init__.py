"""Client stubs and server skeletons of `bakery.ovens`; edit the interface, not this file.

Made by `rpcfw gen tests/released/r2027_01_7/programs/bakery/ovens.py -o tests/released/r2027_01_7/programs/bakery/oven_stubs`.
"""

try:
    from .ovens import (
        KitchenBlockingStub,
        KitchenSkeleton,
        KitchenStub,
        OvenBlockingStub,
        OvenStub,
    )
except (ImportError, AttributeError, IndexError) as error:
    error.add_note("Interface changed? Run `rpcfw gen`.")
    raise

__all__ = ["KitchenBlockingStub", "KitchenSkeleton", "KitchenStub", "OvenBlockingStub", "OvenStub"]
