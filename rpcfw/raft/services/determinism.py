"""`check_determinism`, which lets tests find the commands that would make the members of a cluster differ.

Like Temporal's replay tests, it records a history and runs it again. It uses state machines directly, without Raft.
"""

import os
import pkgutil
import reprlib
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

import msgspec

import rpcfw
from rpcfw._core.call import outside_call
from rpcfw._core.idempotency_keys import KEY
from rpcfw._core.method_codec import MethodCodec
from rpcfw.raft.machine import Diverged
from rpcfw.raft.services.command_context import DENIES_METADATA, caller_text
from rpcfw.raft.services.declaration import state_of
from rpcfw.raft.services.initial_state import changed_constants, check_restored
from rpcfw.raft.services.server import _front
from rpcfw.raft.services.state_machine import FORMAT, HEADER, RPC_ERROR, Outcome, ServiceMachine, result_of
from rpcfw.transport import default_transports

_Observed = dict[str, str]
"""The attributes of a member and the result of its last command, as text."""
# The clock is moved by more than a year, so that dates and rounded times differ too.
_REPLAY = f"""
import sys, time
sys.path[:] = sys.argv[2:]
time.time = lambda now=time.time: now() + 35_000_000
from {__name__} import _replay
_replay(sys.argv[1])
"""


async def check_determinism[S](
    service: type[S],
    scenario: Callable[[S], Awaitable[object]],
    *,
    hash_seeds: Iterable[int] = (1, 2),
    middleware: Sequence[rpcfw.Middleware] = (),
) -> None:
    """Run a test scenario on several members of a replicated service, and compare them after each command.

    One member keeps running, and another restarts from a snapshot before each command.

    Args:
        service: a class that is decorated with `replicated`.
        scenario: an async function that calls the stub that it receives.
        hash_seeds: for each of these values of `PYTHONHASHSEED`, a new process imports the class and replays the
            commands. Pass `()` if the class cannot be imported, or the test patches the code that it uses.
        middleware: the server's middleware, such as `Login`.

    Raises:
        Diverged: for the first command whose result or state differs or cannot be stored, or the first read that
            changes the state.

    Example:
        ```python
        async def scenario(seats: Seats) -> None:
            assert await seats.book(7, "Ada")

        await rpcfw.raft.check_determinism(Seats, scenario)
        ```
    """
    members: Any = _Members(service)  # takes the place of a `Replica`
    front = _front(service, members.running, members)
    transports = default_transports()
    try:
        async with (
            rpcfw.serve(
                front, listen="mem://members", transports=transports, middleware=middleware
            ) as server,
            rpcfw.connect(server.endpoint, transports=transports, timeout_s=None, retry=None) as client,
        ):
            await scenario(client.stub(service))
    except Exception:
        if members.error is None:
            raise
    members.replay(hash_seeds)
    if members.error is not None:
        raise members.error


class _Members:
    """Handles the calls of a scenario, and keeps the first difference and the history before it."""

    def __init__(self, service: type) -> None:
        self._service = service
        self.running = ServiceMachine(service, has_callers=False)
        self.error: Exception | None = None
        label = "the initial state"
        self._restarted, self._state = _restart(label, self.running)
        _compare(label, self._state, _restart(label, ServiceMachine(service))[1], "on another member")
        # For each step: its description, its log entry, and the state and result that a replay must produce.
        # The initial state has no entry, which `_replay` recognizes by the empty bytes.
        self._history = [(label, b"", self._state)]

    def command(self, codec: MethodCodec) -> Callable[..., Awaitable[Any]]:
        async def handle(_: object, /, *args: Any, **kwargs: Any) -> Any:
            call = rpcfw.current_call()
            values = (*args, *kwargs.values())
            number = len(self._history)
            name = codec.spec.name
            caller = caller_text(call.principal)
            given = call.metadata.get(KEY)
            key = repr((given, name, caller)).encode() if isinstance(given, str) else b""
            # This is an `arguments.Command`. Its `age_s` is 0, as for a first attempt, and its last field has the
            # notes.
            command = name, codec.encode_arguments(values), key, 0.0, [caller, DENIES_METADATA]
            # The command's number serves as its random seed.
            entry = HEADER.pack(FORMAT, time.time(), number) + msgspec.msgpack.encode(command)
            label = f"command {number}, {name}({', '.join(map(reprlib.repr, values))})"
            with outside_call():  # the command must see the call of its entry, as it does on a member
                outcome = self._checked(lambda: self._apply(label, entry))
            return result_of(codec, outcome)

        return handle

    def read(self, attribute: str) -> Callable[..., Awaitable[Any]]:
        async def handle(_: object, /, *args: Any, **kwargs: Any) -> Any:
            try:
                return await getattr(self.running.instance, attribute)(*args, **kwargs)
            finally:
                label = f"the read {attribute} after {self._history[-1][0]}"
                self._checked(
                    lambda: _compare(label, self._state, _restart(label, self.running)[1], "after the read")
                )

        return handle

    def _checked[S](self, step: Callable[[], S]) -> S:
        if self.error is None:
            try:
                return step()
            except Diverged as error:
                self.error = error
        raise rpcfw.RpcError(rpcfw.Code.FAILED_PRECONDITION, str(self.error))

    def _apply(self, label: str, entry: bytes) -> Outcome:
        outcome = self.running.apply(entry)
        other = self._restarted.apply(entry)
        # `_restart` also returns a member's state. `running` must never restart, so its restarted copy is discarded.
        _, self._state = _restart(label, self.running)
        self._restarted, state = _restart(label, self._restarted)
        expected = self._state | _result(outcome)
        _compare(label, expected, state | _result(other), "on a member that restarted from a snapshot")
        self._history.append((label, entry, expected))
        return outcome

    def replay(self, hash_seeds: Iterable[int]) -> None:
        """Replay the history in new processes, which may find an earlier difference."""
        for seed in hash_seeds:
            with tempfile.TemporaryDirectory() as folder:
                file = Path(folder, "history")
                name = f"{self._service.__module__}:{self._service.__qualname__}"
                file.write_bytes(msgspec.msgpack.encode((name, self._history)))
                command = [sys.executable, "-c", _REPLAY, str(file), *sys.path]
                environment = {**os.environ, "PYTHONHASHSEED": str(seed)}
                process = subprocess.run(command, env=environment, capture_output=True, check=False)
                if process.returncode:
                    self.error = self.error or RuntimeError(
                        f"cannot replay {name} in a new process; define it at the top level of an importable module, "
                        f"or pass hash_seeds=()\n{process.stderr.decode(errors='replace')}"
                    )
                    return
                if found := file.read_bytes():
                    number, message = msgspec.msgpack.decode(found)
                    self.error = Diverged(message)
                    # The remaining seeds only search for an earlier difference.
                    del self._history[number:]


def _replay(path: str) -> None:
    """Replay the history in a file, and replace it with the first difference, if there is one."""
    name, history = msgspec.msgpack.decode(Path(path).read_bytes())
    machine = ServiceMachine(pkgutil.resolve_name(name), has_callers=False)
    found = b""
    where = f"in a new process with a later clock and PYTHONHASHSEED={os.environ['PYTHONHASHSEED']}"
    for number, (label, entry, expected) in enumerate(history):
        result = _result(machine.apply(entry)) if entry else {}
        try:
            _compare(label, expected, _restart(label, machine)[1] | result, where)
        except Diverged as error:
            found = msgspec.msgpack.encode((number, str(error)))
            break
    Path(path).write_bytes(found)


def _restart(label: str, machine: ServiceMachine) -> tuple[ServiceMachine, _Observed]:
    """Return a new member that has loaded a snapshot of another, and its attributes."""
    cls = type(machine.instance)
    seen = dict[int, Any]()
    if changed := changed_constants(cls):
        raise Diverged(
            f"{label}: {cls.__name__}.{changed[0]} changed, but is not part of the state; annotate it"
        )
    restarted = ServiceMachine(cls, has_callers=False)
    names = {name: f"{cls.__name__}.{name}" for name in state_of(cls)}
    try:
        restarted.load(machine.save())
        for name, path in names.items():
            check_restored(path, getattr(machine.instance, name), getattr(restarted.instance, name), seen)
        _format, _service, attributes, *_ = msgspec.msgpack.decode(restarted.save())
        state = msgspec.msgpack.decode(attributes, type=dict[str, msgspec.Raw])
    except Exception as error:
        raise Diverged(f"{label}: a snapshot cannot store the state: {error}") from error
    return restarted, {path: _text(bytes(state[name])) for name, path in names.items()}


def _result(outcome: Outcome) -> _Observed:
    kind, value = outcome
    return {"the result": kind.replace(RPC_ERROR, "RpcError") + _text(value)}


def _text(encoded: bytes) -> str:
    try:
        return repr(msgspec.msgpack.decode(encoded, ext_hook=lambda code, data: (code, bytes(data))))
    except msgspec.DecodeError, TypeError:  # a dict whose keys are dataclasses requires its type
        return repr(encoded)


def _first_difference(first: str, second: str) -> int:
    """Return the length of the prefix that two strings share."""
    for index, (one, other) in enumerate(zip(first, second, strict=False)):
        if one != other:
            return index
    return min(len(first), len(second))


def _compare(label: str, expected: _Observed, actual: _Observed, where: str) -> None:
    for name, text in expected.items():
        if text != actual[name]:
            start = max(0, _first_difference(text, actual[name]) - 60)
            ellipsis = "..." if start else ""
            first, second = (ellipsis + each[start : start + 120] for each in (text, actual[name]))
            raise Diverged(f"{label}: {name} is {first}, but {second} {where}")
