"""Compare the CPU time of a whole script that makes one call, in rpcfw and grpcio.

    python -m benchmarks.short_scripts [--rounds 7] [--json FILE]

The scripts alternate, and ratios are computed within a round. The exit status is 2 if a script fails.
"""

import argparse
import contextlib
import dataclasses
import datetime
import os
import resource
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from benchmarks import cold, machine, page
from benchmarks.plan import PUBLISHED_ROUNDS
from benchmarks.processes import SubjectFailed
from benchmarks.results import RPCFW, SHORT_SCRIPTS, Results, Round, Series, save
from benchmarks.subject import Sample

_PLAIN = "def Greeting(text): return text\nResult = str"
_DATACLASS = "import dataclasses\n@dataclasses.dataclass\nclass Greeting: text: str\nResult = Greeting"
_MODEL = "import pydantic\nclass Greeting(pydantic.BaseModel): text: str\nResult = Greeting"

_INTERFACE = """
import sys, typing, rpcfw
@rpcfw.service("bench.Greeter")
class Greeter(typing.Protocol):
    async def hello(self, name: str) -> Result: ...
"""
_SERVER = """
import asyncio
class Service(Greeter):
    async def hello(self, name: str) -> Result:
        return Greeting(text=f"Hello, {name}!")
async def main():
    async with rpcfw.serve(Service(), listen="tcp://127.0.0.1:0") as server:
        print("serving at", server.endpoint, flush=True)
        await server.wait_closed()
asyncio.run(main())
"""
_RPCFW_ASYNC = """
import asyncio
async def main():
    async with rpcfw.connect(sys.argv[1]) as client:
        print(await client.stub(Greeter).hello("Ada"))
asyncio.run(main())
"""
_RPCFW_BLOCKING = """
with rpcfw.blocking.connect(sys.argv[1]) as client:
    print(client.stub(Greeter).hello("Ada"))
"""
_GRPCIO = """
import sys, grpc
from google.protobuf.wrappers_pb2 import StringValue
def hello(channel):
    method = channel.unary_unary("/bench.Minimal/Hello", StringValue.SerializeToString, StringValue.FromString)
    return method(StringValue(value="Ada"))
options = [("grpc.enable_http_proxy", 0)]
"""
_GRPCIO_ASYNC = """
import asyncio
async def main():
    async with grpc.aio.insecure_channel(sys.argv[1], options) as channel:
        print(Greeting(text=(await hello(channel)).value))
asyncio.run(main())
"""
_GRPCIO_BLOCKING = """
with grpc.insecure_channel(sys.argv[1], options) as channel:
    print(Greeting(text=hello(channel).value))
"""


@dataclasses.dataclass(frozen=True, slots=True)
class Script:
    """One row of the table.

    Attributes:
        types: The code that defines the type of the result.
        ours: The code that calls rpcfw's server, or None for `rpcfw call`.
        theirs: The code that calls grpcio's server.
    """

    title: str
    types: str
    ours: str | None
    theirs: str

    def arguments(self, our_url: str, their_url: str) -> dict[str, list[str]]:
        """Return the interpreter's arguments for each library."""
        if self.ours is None:
            ours = ["-m", "rpcfw", "call", our_url, "bench.Greeter.hello", "name=Ada"]
        else:
            ours = ["-c", self.types + _INTERFACE + self.ours, our_url]
        return {RPCFW: ours, "grpcio": ["-c", self.types + _GRPCIO + self.theirs, their_url]}


SCRIPTS = (
    Script("Async, plain types", _PLAIN, _RPCFW_ASYNC, _GRPCIO_ASYNC),
    Script("Async, a dataclass", _DATACLASS, _RPCFW_ASYNC, _GRPCIO_ASYNC),
    Script("Blocking, a pydantic model", _MODEL, _RPCFW_BLOCKING, _GRPCIO_BLOCKING),
    Script("`rpcfw call`", _PLAIN, None, _GRPCIO_ASYNC),
)


def measure(rounds: int) -> list[Series]:
    """Return the rounds of each script. Raises SubjectFailed."""
    with _serving(["-m", "benchmarks.peers.minimal.on_grpcio"]) as their_url:
        return [_compare(script, their_url, rounds) for script in SCRIPTS]


def _compare(script: Script, their_url: str, rounds: int) -> Series:
    with _serving(["-c", script.types + _INTERFACE + _SERVER]) as our_url:
        arguments = script.arguments(our_url, their_url)
        for each in arguments.values():
            run(each)  # caches the bytecode
        found: dict[str, list[Round]] = {name: [] for name in arguments}
        for index in range(rounds):
            for name in reversed(found) if index % 2 else found:
                found[name].append(run(arguments[name]))
    return Series(SHORT_SCRIPTS, script.title, found, "client")


@contextlib.contextmanager
def _serving(arguments: Sequence[str]) -> Iterator[str]:
    """Run a server, and yield its address."""
    with contextlib.ExitStack() as stack:
        try:
            url, _pid = stack.enter_context(cold.started(arguments))
        except RuntimeError as error:
            raise SubjectFailed(f"a server did not start: {error}") from error
        yield url


def run(arguments: Sequence[str]) -> Round:
    """Run a script, and return its times. Raises SubjectFailed unless it prints the server's greeting."""
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
    cpu_before_s, began = children_cpu_s(), time.perf_counter()
    done = subprocess.run(
        [sys.executable, *arguments], capture_output=True, text=True, env=environment, check=False
    )
    elapsed_s = time.perf_counter() - began
    if done.returncode or "Hello, Ada!" not in done.stdout:
        raise SubjectFailed(f"a script exited with status {done.returncode} and no greeting: {done.stderr}")
    return Round.of(Sample(1, elapsed_s, client_cpu_s=children_cpu_s() - cpu_before_s))


def children_cpu_s() -> float:
    """Return the CPU time of the child processes that have exited, which excludes the running servers."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit status."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=PUBLISHED_ROUNDS)
    parser.add_argument("--json", type=Path, metavar="FILE", help="save the times of every round")
    chosen = parser.parse_args(arguments)
    if chosen.rounds < 1:
        parser.error("--rounds must be positive")
    date = datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds")
    results = Results(date, machine.described(), machine.versions(), {"rounds": chosen.rounds})
    try:
        results.series = measure(chosen.rounds)
    except SubjectFailed as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    print(page.short_scripts(results).text())
    if chosen.json:
        save(results, chosen.json, {})
    return 0


if __name__ == "__main__":
    sys.exit(main())
