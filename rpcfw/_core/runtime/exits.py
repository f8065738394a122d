"""Handles exceptions that asyncio treats specially, such as StopIteration and SystemExit, when a handler raises them.

Such an exception fails the call but does not stop the server. Ctrl-C, or a signal handler that calls `sys.exit`, still
ends the process.
"""

import asyncio
import concurrent.futures
import functools
import signal
import threading

EXITS = (
    StopIteration,
    GeneratorExit,
    SystemExit,
    KeyboardInterrupt,
    asyncio.CancelledError,
    concurrent.futures.CancelledError,
)
"""Exceptions that a thread must not set on a future. Futures reject StopIteration, so the call would hang. The others
would close or cancel the waiting task, or stop the event loop, instead of failing the task.
"""


def ordinary(error: BaseException) -> Exception:
    """Convert an exception listed in `EXITS` to a regular `Exception` with the same name and message."""
    kind = type(type(error).__name__, (Exception,), {"__module__": type(error).__module__})
    made: Exception = kind(*error.args)
    return made


def ends_process(error: BaseException) -> bool:
    """Return whether the exception was caused by a signal, and so should end the process rather than the call."""
    if not isinstance(error, SystemExit | KeyboardInterrupt):
        return False
    # Signal handlers only run in the main thread.
    if threading.current_thread() is not threading.main_thread():
        return False
    if isinstance(error, KeyboardInterrupt):
        return True
    of_signals = {_code_of(signal.getsignal(number)) for number in signal.valid_signals()} - {None}
    trace = error.__traceback__
    while trace is not None:
        if trace.tb_frame.f_code in of_signals:
            return True
        trace = trace.tb_next
    return False


def end_process(loop: asyncio.AbstractEventLoop, error: BaseException) -> None:
    """Raise an exception such as SystemExit from a new event loop callback, so that the process exits."""
    # An eager task starts inside the callback that reads its request. If the exception were raised in that callback,
    # uvloop would only close the connection.
    loop.call_soon(_raise, error)


def _raise(error: BaseException) -> None:
    raise error


def _code_of(handler: object) -> object:
    while isinstance(handler, functools.partial):
        handler = handler.func
    return getattr(handler, "__code__", None)
