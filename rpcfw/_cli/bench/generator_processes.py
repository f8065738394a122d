"""Runs load generators in separate processes, because one Python client can use only one CPU core.

The generators warm up and then start together. Each sends its results periodically, and the parent merges them. A
generator exits if its parent dies.
"""

import asyncio
import contextlib
import math
import multiprocessing
import signal
import threading
import time
from collections.abc import Callable
from multiprocessing.connection import Connection, wait
from multiprocessing.context import SpawnProcess
from types import FrameType
from typing import Any, cast

from rpcfw._cli.bench.generator import BenchTarget, Generator
from rpcfw._cli.bench.load import LoadPlan, share
from rpcfw._cli.bench.results import Results, merged
from rpcfw._cli.output import CommandError, Exit
from rpcfw._cli.serve.run import loop_factory
from rpcfw.errors import RpcError

_EXIT_TIMEOUT_S = 5.0
"""Seconds to wait for a process to exit before killing it."""
_REPORT_INTERVAL_S = 0.5
"""Seconds between progress reports from a load generator. Each report blocks its calls for about 1 ms."""
_GO, _STOP = "go", "stop"


class GeneratorProcesses:
    """A context manager that runs load generator processes and stops them on exit.

    Args:
        target: The call to make.
        plan: The combined plan for all processes.
        warm_up_s: Warm-up time of each generator in seconds.
        processes: Number of processes.

    Attributes:
        interrupted: Whether the test was stopped with Ctrl-C.
    """

    def __init__(self, target: BenchTarget, plan: LoadPlan, warm_up_s: float, processes: int) -> None:
        self.interrupted = False
        self._results: dict[Connection, Results] = {}
        self._processes: list[SpawnProcess] = []
        context = multiprocessing.get_context("spawn")
        # The children inherit SIG_IGN. The terminal sends SIGINT to every process, and only the parent should handle
        # it.
        self._previous_handler = signal.signal(signal.SIGINT, signal.SIG_IGN)
        try:
            for part in share(plan, processes):
                ours, theirs = context.Pipe()
                arguments = (target, part, warm_up_s, theirs)
                process = context.Process(target=_generate, args=arguments, name="rpcfw-bench", daemon=True)
                process.start()
                theirs.close()
                self._processes.append(process)
                self._results[ours] = Results()
        finally:
            signal.signal(signal.SIGINT, self._interrupt)

    def __enter__(self) -> GeneratorProcesses:
        return self

    def __exit__(self, *_: object) -> None:
        signal.signal(signal.SIGINT, self._previous_handler)
        for link in self._results:
            link.close()
        for process in self._processes:
            process.join(_EXIT_TIMEOUT_S)
            process.kill()
            process.join()

    def run(self, on_progress: Callable[[Results], None], every_s: float) -> Results:
        """Wait for all processes and return their merged results, which are partial after Ctrl-C.

        Args:
            on_progress: Called with the merged interim results.
            every_s: Interval between calls to `on_progress`, in seconds.

        Raises:
            RpcError: If the server rejected the call.
            CommandError: If a process failed for another reason.
        """
        waiting = set(self._results)
        ready = 0
        reported_s = math.inf  # no progress is reported until all generators have warmed up
        while waiting:
            for link in cast("list[Connection]", wait(list(waiting), every_s)):
                try:
                    kind, content = link.recv()
                except EOFError, OSError:
                    message = "a load generator process exited unexpectedly; it may have been killed"
                    raise CommandError(message) from None
                if kind == "ready":
                    ready += 1
                    if ready == len(self._results):
                        reported_s = time.monotonic()
                        self._send(_GO)
                elif kind == "rpc_error":
                    raise RpcError(*content)
                elif kind == "command_error":
                    raise CommandError(*content)
                else:
                    self._results[link] = content
                    if kind == "done":
                        waiting.discard(link)
            now_s = time.monotonic()
            if now_s - reported_s >= every_s:
                reported_s = now_s
                on_progress(merged(self._results.values()))
        return merged(self._results.values())

    def _interrupt(self, number: int, frame: FrameType | None) -> None:
        if self.interrupted:
            raise KeyboardInterrupt
        self.interrupted = True
        self._send(_STOP)

    def _send(self, word: str) -> None:
        for link in self._results:
            with contextlib.suppress(OSError):  # the process has ended
                link.send(word)


def _generate(target: BenchTarget, plan: LoadPlan, warm_up_s: float, link: Connection) -> None:
    """Run one load generator. This is the entry point of a child process."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # not inherited on Windows
    message: tuple[str, Any]
    try:
        with asyncio.Runner(loop_factory=loop_factory(None)) as runner:
            message = ("done", runner.run(_measured(target, plan, warm_up_s, link)))
    except RpcError as error:
        message = ("rpc_error", (error.code, error.message))
    except CommandError as error:
        message = ("command_error", (str(error), error.code))
    except Exception as error:
        message = ("command_error", (f"{type(error).__name__}: {error}", Exit.FAILED))
    with contextlib.suppress(OSError):  # the parent process is gone
        link.send(message)


async def _measured(target: BenchTarget, plan: LoadPlan, warm_up_s: float, link: Connection) -> Results:
    loop, go = asyncio.get_running_loop(), asyncio.Event()

    async with Generator(target, plan) as generator:

        def on_command(word: str) -> None:
            if word == _STOP:
                generator.stop()
            go.set()

        def on_progress(results: Results) -> None:
            with contextlib.suppress(OSError):
                link.send(("results", results))

        def read_commands() -> None:  # in a thread, because the event loop of Windows cannot watch a pipe
            with contextlib.suppress(RuntimeError):  # the loop is closed
                with contextlib.suppress(EOFError, OSError):
                    while True:
                        loop.call_soon_threadsafe(on_command, link.recv())
                loop.call_soon_threadsafe(on_command, _STOP)  # the parent has closed the pipe or died

        threading.Thread(target=read_commands, name="rpcfw-commands", daemon=True).start()
        await generator.warm_up(warm_up_s)
        link.send(("ready", None))
        await go.wait()
        return await generator.measure(on_progress, _REPORT_INTERVAL_S)
