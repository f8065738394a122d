"""The decorators that declare steps and their follow-up actions."""

import functools
import inspect
import sys
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Literal, cast

from rpcfw._core.checks.arguments import check_number
from rpcfw._core.hints import signature_of
from rpcfw._core.interface import MethodSpec, Schema, local
from rpcfw._core.interface.dependencies import dependencies_of
from rpcfw._core.interface.markers import _class_body
from rpcfw._core.interface.spec import ContractMarker
from rpcfw.errors import InterfaceError
from rpcfw.transactions._context import (
    callers_transaction,
    current_block,
    current_connection,
    current_context,
)

Kind = Literal["step", "reservation", "after_commit", "inbox"]

FOLLOWS = "__rpcfw_follows__"
"""The attribute of a follow-up that holds its decorator's name and the attribute name of its step."""
FOLLOW_UPS: dict[str, tuple[str, ...]] = {"step": ("compensate",), "reservation": ("confirm", "cancel")}
STEP_TIMEOUT_S = 30.0
_STEP = "__rpcfw_step__"


class Step(ContractMarker, middleware="transactions.serve(...)"):
    """Marks a method that takes part in transactions."""

    kind: Kind
    external: bool = False
    timeout_s: float = 0.0
    formerly: tuple[str, ...] = ()
    _is_internal = True  # exposing a service over HTTP or gRPC does not expose its steps
    # If a step raises an undeclared exception, its caller only receives UNKNOWN. This flag makes
    # `dispatcher/outcomes.py` add a detail for a timeout or a lost connection, which the caller reports as
    # `Aborted.is_outage`.
    _reports_outages = True

    @property
    def _is_for_stubs(self) -> bool:
        """Whether the marker also affects the client, which must log a step before sending it.

        If so, `implementation/combined.py` warns about a marker that is on the implementation but not on the interface.
        """
        return self.kind != "inbox"

    def __repr__(self) -> str:
        return f"@{self.kind}()"

    def _contract(self, _: MethodSpec) -> Schema:
        """Return the entries that `interface/contract.py` adds to the method's schema, for `rpcfw check`."""
        return {"step": {"kind": self.kind, "external": self.external, "formerly": [*self.formerly]}}


def step[F: Callable[..., Awaitable[Any]]](
    *, external: bool = False, timeout_s: float = STEP_TIMEOUT_S, formerly: Sequence[str] = ()
) -> Callable[[F], F]:
    """Declare a saga step. It takes effect immediately, and needs a method with `@compensate` to undo it.

    Args:
        external: Whether the step has effects outside the store, such as a payment. It is recorded before it runs, and
            compensated even if it fails. Otherwise, it must make all its changes through `session`.
        timeout_s: The time limit of an external step. If the step is interrupted, its compensation waits this long.
            A stub waits at least this long for the reply, unless you set its timeout.
        formerly: The method's earlier names, which unfinished transactions may still refer to.

    Example:
        ```python
        @tx.step()
        async def take(self, sku: str, db: AsyncSession = rpcfw.Depends(tx.session)) -> None: ...
        ```
    """
    return _declare("step", external, timeout_s, formerly)


def reservation[F: Callable[..., Awaitable[Any]]](
    *, external: bool = False, timeout_s: float = STEP_TIMEOUT_S, formerly: Sequence[str] = ()
) -> Callable[[F], F]:
    """Declare the try phase of TCC. It needs methods with `@confirm` and `@cancel`. See `step` for the options."""
    return _declare("reservation", external, timeout_s, formerly)


def after_commit[F: Callable[..., Awaitable[Any]]](*, formerly: Sequence[str] = ()) -> Callable[[F], F]:
    """Declare a step that runs only after the transaction has committed, and is retried if it fails.

    Calling it stores the arguments and returns None.
    """
    # The timeout is a placeholder with no effect. A server only enforces it for external steps, and `Link.stub` only
    # uses a value that would extend the client's default timeout.
    return _declare("after_commit", external=False, timeout_s=1.0, formerly=formerly)


def inbox[F: Callable[..., Awaitable[Any]]]() -> Callable[[F], F]:
    """Declare a method that receives outbox messages. Its changes through `session` apply once for each message."""
    # The timeout is a placeholder with no effect, as in `after_commit`.
    return _declare("inbox", external=False, timeout_s=1.0, formerly=())


def compensate[F: Callable[..., Awaitable[Any]]](step: Callable[..., Any]) -> Callable[[F], F]:
    """Declare the method that undoes a step. It is not part of the service's interface.

    It receives the step's arguments that it names, and the step's result if it has a parameter named `result`.

    Example:
        ```python
        @tx.compensate(take)
        async def give_back(self, sku: str, db: AsyncSession = rpcfw.Depends(tx.session)) -> None: ...
        ```
    """
    return _follow("compensate", step)


def confirm[F: Callable[..., Awaitable[Any]]](reservation: Callable[..., Any]) -> Callable[[F], F]:
    """Declare the method that makes a reservation final. See `compensate` for its parameters."""
    return _follow("confirm", reservation)


def cancel[F: Callable[..., Awaitable[Any]]](reservation: Callable[..., Any]) -> Callable[[F], F]:
    """Declare the method that releases a reservation. See `compensate` for its parameters."""
    return _follow("cancel", reservation)


def _declare[F: Callable[..., Awaitable[Any]]](
    kind: Kind, external: bool, timeout_s: float, formerly: Sequence[str]
) -> Callable[[F], F]:
    check_number(timeout_s, "timeout_s")
    marker = Step(kind, external, timeout_s, (formerly,) if isinstance(formerly, str) else tuple(formerly))

    def declare(function: F) -> F:
        check_async(function)
        return marker(cast(F, _guarded(function, marker)))

    return declare


def _guarded(function: Callable[..., Any], step: Step) -> Callable[..., Any]:
    """Wrap a step so that it rejects direct calls in a saga, which the coordinator could not undo."""

    @functools.wraps(function)
    async def guarded(*arguments: Any, **keywords: Any) -> Any:
        # A step may call another step directly to share code, because both are undone together.
        context = current_context.get()
        if step.kind == "inbox":  # it has no undo
            escapes_undo = False
        elif context is None:  # the caller is an ordinary method, which is not undone
            escapes_undo = True
        else:
            # A database rollback cannot reverse external effects. Follow-ups have a `step_key`, and are never undone.
            escapes_undo = step.external and not context.step_key and current_connection.get() is not None
        is_in_saga_block = current_block.get() is not None
        if is_in_saga_block or (escapes_undo and callers_transaction()):
            raise RuntimeError(
                f"{function.__qualname__} was called directly, so it would not be part of the transaction; call "
                "it through transactions.stub(...)"
            )
        return await function(*arguments, **keywords)

    setattr(guarded, _STEP, step)
    return guarded


def guard_implementation(cls: type, attribute: str, step: Step) -> None:
    """Make the undecorated implementation of a step reject direct calls in a saga."""
    function = inspect.getattr_static(cls, attribute, None)
    # An inbox method has no undo that a direct call could bypass.
    if step.kind == "inbox":
        return
    if (
        inspect.isfunction(function)
        and inspect.iscoroutinefunction(function)
        and not hasattr(function, _STEP)
    ):
        owner = next(base for base in cls.__mro__ if attribute in vars(base))
        setattr(owner, attribute, _guarded(function, step))


class _Guards(dict[str, Step]):
    """The steps that have follow-ups in a class body. Their implementations are guarded when the class is created."""

    def __set_name__(self, cls: type, name: str) -> None:
        delattr(cls, name)
        for attribute, step in self.items():
            guard_implementation(cls, attribute, step)


def _follow[F: Callable[..., Awaitable[Any]]](name: str, step: Callable[..., Any]) -> Callable[[F], F]:
    """Return the decorator for a follow-up of a step. `name` is "compensate", "confirm" or "cancel"."""
    marker = getattr(step, _STEP, None)
    if marker is None or name not in FOLLOW_UPS.get(marker.kind, ()):
        kind = next(kind for kind, names in FOLLOW_UPS.items() if name in names)
        raise InterfaceError(
            f"@{name}(...) expects a method with @{kind}(), got {getattr(step, '__qualname__', step)!r}"
        )

    def follow(function: F) -> F:
        check_async(function)
        names = [*signature_of(step).parameters][1:]
        provided = dependencies_of(step, names)
        # Check the follow-up's parameters now, so that an error points at its definition.
        received_by(function, [each for each in names if each not in provided])
        setattr(function, FOLLOWS, (*getattr(function, FOLLOWS, ()), (name, step.__name__)))
        # The class may implement a step of its interface without the decorator. The class does not exist yet, so
        # leave an object in its body whose `__set_name__` guards that implementation later.
        if (body := _class_body(sys._getframe(1))) is not None:
            body.setdefault("__rpcfw_guards__", _Guards())[step.__name__] = getattr(step, _STEP)
        return local(function)

    return follow


def check_async(function: Callable[..., Any]) -> None:
    """Raise InterfaceError unless a step or follow-up is a coroutine function."""
    if not inspect.iscoroutinefunction(function):
        raise InterfaceError(
            f"{function.__qualname__} must be defined with `async def` and cannot be a stream; use asyncio.to_thread "
            "for blocking calls"
        )


def received_by(function: Callable[..., Any], sent: Sequence[str]) -> list[str]:
    """Return the names of the values that a follow-up receives. Raises InterfaceError if its step lacks one."""
    provided = dependencies_of(function, sent)
    available = [*sent, "result"]
    parameters = [*signature_of(getattr(function, "__func__", function)).parameters.values()][1:]
    for each in parameters:
        by_name = each.kind in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY)
        if each.name not in provided and not (by_name and each.name in available):
            raise InterfaceError(
                f"{function.__qualname__}: the parameter {each.name!r} has no value; it can take these by name: "
                f"{', '.join(available)}"
            )
    return [each.name for each in parameters if each.name not in provided]
