"""Spares the garbage collector from searching rpcfw's own modules, whose import leaves almost no garbage."""

import gc

_THRESHOLDS = gc.get_threshold()


def postpone_collections() -> None:
    """Collect rarely, until `resume_collections` is called."""
    gc.set_threshold(200_000)


def resume_collections() -> None:
    """Collect as often as when the process started."""
    gc.set_threshold(*_THRESHOLDS)
