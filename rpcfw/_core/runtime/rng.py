"""Makes the random number generators for jitter, sampling and IDs. A simulated loop gives seeded ones."""

from __future__ import annotations

import asyncio
import random


def new_rng() -> random.Random:
    """A new random number generator. A simulated loop has a `new_rng` method, which makes it from the loop's seed."""
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        return random.Random()
    made: random.Random = getattr(loop, "new_rng", random.Random)()
    return made
