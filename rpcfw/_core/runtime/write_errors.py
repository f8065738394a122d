"""Keeps a dead pipe or a full disk behind stdout or stderr from stopping a server's process.

Catching the error of a write is not enough. The text stays in the stream's buffer, so every later flush fails too, as
when `multiprocessing` starts a process or Python exits.
"""

import os
import sys
import threading

_lock = threading.Lock()
"""Keeps one thread from saving and restoring the null device that another has put in place."""


def drop_unwritable_output() -> None:
    """Flush stdout and stderr, and discard the text that they cannot write."""
    for stream in (sys.__stdout__, sys.__stderr__):
        if stream is None:
            continue
        try:
            stream.flush()
        except OSError:
            # Restore the descriptor afterwards, because a full disk may have space again later.
            with _lock, open(os.devnull, "wb") as null, open(os.dup(stream.fileno()), "wb") as original:
                os.dup2(null.fileno(), stream.fileno())
                stream.flush()
                os.dup2(original.fileno(), stream.fileno())
        except ValueError:  # the program has closed or detached the stream
            continue
