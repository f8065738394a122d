"""Creates random number generators for jitter, sampling and IDs. On a simulated loop they are seeded."""

import asyncio
import random


def new_rng() -> random.Random:
    """Return a new random number generator. On a simulated loop, the generator is derived from the loop's seed."""
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        return random.Random()
    made: random.Random = getattr(loop, "new_rng", random.Random)()
    return made
