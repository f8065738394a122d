"""Runs Python programs with a console of their own, so that a test can press Ctrl-C on POSIX and on Windows."""

import contextlib
import os
import re
import signal
import subprocess
import sys

from tests.platforms import WINDOWS

_PRESS = """
import ctypes, sys
kernel = ctypes.windll.kernel32
kernel.FreeConsole()
assert kernel.AttachConsole(int(sys.argv[1]))
kernel.SetConsoleCtrlHandler(None, True)
assert kernel.GenerateConsoleCtrlEvent(0, 0)
"""


def python(folder, *arguments, code=0):
    """Run Python in a folder, check its exit code, and return its output."""
    with Running(folder, *arguments) as program:
        output = program.rest()
        assert program.process.returncode == code, output
        return output


def command(folder, *arguments, code=0):
    """Run the `rpcfw` command in a folder, check its exit code, and return its output."""
    return python(folder, "-m", "rpcfw", *arguments, code=code)


class Running(contextlib.AbstractContextManager):
    """A Python program that is killed at the end of the block."""

    def __init__(self, folder, *arguments):
        console = {"creationflags": subprocess.CREATE_NO_WINDOW} if WINDOWS else {"start_new_session": True}
        self.process = subprocess.Popen(
            [sys.executable, *map(str, arguments)],
            cwd=folder,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            **console,
        )
        self.output = ""

    def __exit__(self, *_):
        with self.process:
            self.process.kill()

    def read_until(self, pattern):
        """Read lines until one matches, and return the match."""
        for line in self.process.stdout:
            self.output += line
            if found := re.search(pattern, line):
                return found
        raise AssertionError(f"no line matches {pattern!r}:\n{self.output}")

    def rest(self):
        """Wait for the program to end, and return all of its output."""
        self.output += self.process.stdout.read()
        self.process.wait()
        return self.output

    def press_ctrl_c(self):
        """Interrupt the program and its children."""
        if WINDOWS:
            python(".", "-S", "-c", _PRESS, self.process.pid)
        else:
            os.killpg(self.process.pid, signal.SIGINT)
