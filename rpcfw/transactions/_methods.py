"""Finds the steps of a service and their follow-ups, and checks them at startup."""

import dataclasses
from collections.abc import Callable
from typing import Any

from rpcfw._core.call import Handler
from rpcfw._core.hints.shape import REQUIRED
from rpcfw._core.interface import CallKind, MethodSpec, Parameter
from rpcfw._core.interface.dependencies import dependencies_of
from rpcfw._core.interface.guards import unguarded
from rpcfw._core.interface.implementation.combined import allows_missing
from rpcfw._core.interface.implementation.lineage import is_concrete_method, lineage_of, member_of
from rpcfw._core.interface.markers import SERVICE_ATTRIBUTE
from rpcfw._core.interface.spec import Inherited
from rpcfw._core.method_codec import codec_of
from rpcfw._server.dependencies import dependency_handler
from rpcfw._server.executors import Executors
from rpcfw.errors import InterfaceError
from rpcfw.transactions._context import session
from rpcfw.transactions._markers import FOLLOW_UPS, FOLLOWS, Step, check_async, received_by

COMPLETE, UNDO = "complete", "undo"
"""The actions that the coordinator sends after a commit and after an abort."""


@dataclasses.dataclass(frozen=True, slots=True)
class FollowUp:
    """A method that runs when the coordinator has decided. `spec` lists the values that it receives."""

    spec: MethodSpec
    handler: Handler
    uses_session: bool


def follow_ups_of(
    service: object, method: MethodSpec, step: Step, executors: Executors
) -> dict[str, FollowUp]:
    """Return a step's follow-ups by action. Raises InterfaceError if the step could not be completed or undone."""
    # A fake in a test may implement only part of a service, so it needs no follow-ups or session.
    is_fake = allows_missing.get() and SERVICE_ATTRIBUTE not in vars(type(service))
    _check_step(service, method, step, is_fake=is_fake)
    specs = {COMPLETE: method} if step.kind == "after_commit" else {}
    for name in FOLLOW_UPS.get(step.kind, ()):
        if not (attribute := _find(service.__class__, name, method)):
            if is_fake:
                continue
            raise InterfaceError(
                f"{method.path} needs a method with @{name}({method.attribute}) in {type(service).__qualname__}"
            )
        check_async(getattr(service, attribute))
        if unguarded(follow_up := getattr(service, attribute)) is not follow_up:
            raise InterfaceError(
                f"only the coordinator calls {attribute}, so it cannot have an access rule; move the rule to "
                f"{method.attribute}, and set the coordinator's role with Transactions(role=...)"
            )
        # A mock has no useful signature, so read that of the method that it replaces.
        declared = (
            member_of(lineage_of(service.__class__), attribute)
            if hasattr(follow_up, "mock_calls")
            else follow_up
        )
        names = received_by(declared, [each.name for each in method.parameters])
        parameters = tuple(Parameter(each, Any, REQUIRED, keyword_only=True) for each in names)
        # An empty `Inherited` keeps the dependencies of the step's interface from applying to the follow-up.
        spec = dataclasses.replace(method, attribute=attribute, parameters=parameters, inherited=Inherited())
        specs[COMPLETE if name == "confirm" else UNDO] = spec
    follow_ups = {}
    for action, spec in specs.items():
        function = getattr(service, spec.attribute)
        dependencies = dependencies_of(function, [each.name for each in spec.parameters])
        # Follow-ups are async, so they need no thread. `replies=False` skips the guards and the result's encoding.
        handler = dependency_handler(service, spec, dependencies, executors, in_thread=False, replies=False)
        follow_ups[action] = FollowUp(spec, handler, _uses_session(function, spec))
    return follow_ups


def _check_step(service: object, method: MethodSpec, step: Step, *, is_fake: bool) -> None:
    function = getattr(service, method.attribute)
    may_omit_session = step.external or is_fake or hasattr(function, "mock_calls")
    problem = ""
    check_async(function)
    if method.kind is not CallKind.UNARY or method.oneway or codec_of(method).has_references:
        problem = "cannot have a stream or a reference, or be one-way"
    elif step.kind == "after_commit":
        problem = "" if method.result is type(None) else "runs later, so it must return None"
    elif step.external and _uses_session(function, method):
        problem = "is external, so it has no session; move the database changes to a separate step"
    elif not may_omit_session and not _uses_session(function, method):
        problem = "must make its changes through `session: AsyncSession = rpcfw.Depends(tx.session)`"
        problem += "" if step.kind == "inbox" else "; if they are outside the store, pass external=True"
    if problem:
        raise InterfaceError(f"{method.path} has {step!r} and {problem}")


def _find(service: type, name: str, method: MethodSpec) -> str:
    """Return the attribute name of a follow-up, or "". A subclass can replace the follow-up of its base class."""
    for cls in lineage_of(service):
        found = [
            key for key, value in vars(cls).items() if (name, method.attribute) in getattr(value, FOLLOWS, ())
        ]
        if len(found) > 1:
            raise InterfaceError(
                f"{' and '.join(found)} both have @{name}({method.attribute}); keep only one"
            )
        # A skeleton's subclass must implement a follow-up that its interface only declares.
        if found and (member_of(service.__mro__, found[0]) or is_concrete_method(vars(cls)[found[0]])):
            return found[0]
    return ""


def _uses_session(function: Callable[..., Any], method: MethodSpec | None = None) -> bool:
    providers = [dependency.provider for dependency in dependencies_of(function, ()).values()]
    if method:
        # A dependency without a name is run for its effect, and its value does not reach the method.
        providers += [each.provider for name, each in method.inherited.dependencies if name]
    return session in providers or any(map(_uses_session, providers))
