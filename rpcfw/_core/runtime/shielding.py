"""Waits for a shared future without cancelling it.

`asyncio.shield` logs an error if the future fails after a waiter was cancelled, even if the future's
owner handles the failure. A connection attempt that outlives its first caller is an ordinary example.
"""

import asyncio


def shielded[T](shared: asyncio.Future[T]) -> asyncio.Future[T]:
    """Return a future with the outcome of `shared`. Cancelling it has no effect on `shared`."""
    if shared.done():
        return shared
    waiter: asyncio.Future[T] = shared.get_loop().create_future()

    def pass_on(_: object) -> None:
        if shared.cancelled():
            waiter.cancel()
            return
        # This also marks the exception as retrieved, so that asyncio does not log it.
        error = shared.exception()
        if waiter.cancelled():
            return
        if error is None:
            waiter.set_result(shared.result())
        else:
            waiter.set_exception(error)

    shared.add_done_callback(pass_on)
    waiter.add_done_callback(lambda _: shared.remove_done_callback(pass_on))
    return waiter
