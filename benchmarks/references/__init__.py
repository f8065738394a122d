"""Calls on a remote reference and callbacks, in rpcfw, Pyro5 and RPyC.

Each library's module has the subjects "calls" and "callbacks". Both echo `BODY` through an object that the other
process has passed by reference. For callbacks, the server makes and counts the calls.
"""

from benchmarks.subject import SMALL_BYTES

BODY = bytes(range(SMALL_BYTES))


def check_echo(reply: object) -> None:
    """Raise RuntimeError unless a reply equals `BODY`."""
    if reply != BODY:
        raise RuntimeError(f"expected the echo {BODY!r}, got {reply!r}")
