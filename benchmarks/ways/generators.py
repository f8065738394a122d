"""`rpcfw gen` and protoc, for services with five methods and two messages each. `Task.case` is their number."""

import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

from benchmarks.cold import caching_environment
from benchmarks.short_scripts import children_cpu_s
from benchmarks.subject import Sample, Subject, Task, Workload

_METHODS = ("create", "get", "update", "search", "delete")


def _python(count: int) -> str:
    lines = ["import dataclasses, typing, rpcfw"]
    for number in range(count):
        for message in (f"Request{number}", f"Reply{number}"):
            lines += ["@dataclasses.dataclass", f"class {message}: id: int; name: str; tags: list[str]"]
        lines += ["@rpcfw.service", f"class Service{number}(typing.Protocol):"]
        lines += [
            f"  async def {name}(self, request: Request{number}) -> Reply{number}: ..." for name in _METHODS
        ]
    return "\n".join(lines)


def _proto(count: int) -> str:
    fields = "int64 id = 1; string name = 2; repeated string tags = 3;"
    lines = ['syntax = "proto3";']
    for number in range(count):
        lines += [f"message {kind}{number} {{ {fields} }}" for kind in ("Request", "Reply")]
        methods = " ".join(f"rpc {name}(Request{number}) returns (Reply{number});" for name in _METHODS)
        lines.append(f"service Service{number} {{ {methods} }}")
    return "\n".join(lines)


class Generator(Subject):
    """A code generator, which runs as a new process and needs no server.

    Args:
        file: the name of its input.
        source: returns the text of that file for a number of services.
        command: the module to run, with its options.
    """

    name = "code generator"
    workloads = frozenset({Workload.GET_ORDER})

    def __init__(self, file: str, source: Callable[[int], str], command: str) -> None:
        self._file = file
        self._source = source
        self._command = [sys.executable, "-m", *command.split(), file]

    def serve(self, ready: Callable[[str], None]) -> None:
        ready("none")
        signal.pause()

    def measure(self, address: str, task: Task) -> Sample:
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, self._file).write_text(self._source(int(task.case)), encoding="utf-8")
            before_s = children_cpu_s()
            subprocess.run(
                self._command, cwd=folder, env=caching_environment(), stdout=sys.stderr, check=True
            )
            return Sample(count=1, elapsed_s=0.0, client_cpu_s=children_cpu_s() - before_s)


SUBJECTS: dict[str, Subject] = {
    "rpcfw": Generator("many.py", _python, "rpcfw gen -o stubs"),
    "protoc": Generator(
        "many.proto", _proto, "grpc_tools.protoc -I. --python_out=. --pyi_out=. --grpc_python_out=."
    ),
}
