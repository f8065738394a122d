"""Three-phase commit: all branches learn the vote before any commits, so they can finish without the coordinator.

CanCommit collects the votes, as in two-phase commit. PreCommit announces that all voted yes, and DoCommit commits.
After PreCommit, the participants may decide on their own. So after a crash or timeout, the coordinator asks them for
the outcome (`settle`) instead of deciding it.

Based on Dale Skeen, "Nonblocking commit protocols" (1981).
"""

import asyncio
from collections.abc import Callable
from typing import Any

import rpcfw
from examples.transactions import guard, peers, redo
from examples.transactions.contract import Refused
from examples.transactions.database import Tables
from examples.transactions.guard import Closed, Guard
from examples.transactions.machine import Answer, Decide, Event, Expire, State, follow, tell
from examples.transactions.peers import COORDINATOR, NOBODY, OUTCOME
from examples.transactions.redo import Redo
from examples.transactions.scheme import CALL, Action, Resource
from examples.transactions.schemes.two_phase import TwoPhase
from rpcfw.crash_points import crash_point

ABORTED = "the participants have aborted it"
"""The reason with which a branch rejects a commit action after the participants have aborted."""


class ThreePhase(TwoPhase, schema_name="three_phase"):
    """Marks a method whose changes are deferred until the outcome is known. `locks` works as in `TwoPhase`."""

    scheme = "3pc"

    @staticmethod
    def step(state: State, event: Event) -> State:
        """Abort on a rejection or timeout before PreCommit. After PreCommit, ask the participants instead."""
        if state.outcome != "open":
            return follow(state, event)
        match state.action, event:
            case "", Decide(commit=True):
                state = tell(state, "can_commit")
            case "" | "can_commit", Decide(commit=False) | Expire():
                return tell(state, "abort", "aborted")
            case "can_commit", Answer(action="can_commit", refusal=why) if why:
                return tell(state, "abort", "aborted")
            case "pre_commit", Expire():
                return tell(state, "settle")
            case "pre_commit", Answer(action="pre_commit", refusal=why) if why:
                return tell(state, "settle")
            case "settle", Answer(action="settle", refusal=why) if why in {"", ABORTED}:
                return tell(state, "abort", "aborted") if why else tell(state, "do_commit", "committed")
            case _:
                state = follow(state, event)
        if state.action == "can_commit" and not any(branch.is_pending for branch in state.branches):
            state = tell(state, "pre_commit")
        if state.action == "pre_commit" and not any(branch.is_pending for branch in state.branches):
            return tell(state, "do_commit", "committed")
        return state

    async def run(self, action: Action, resource: Resource, work: Callable[[Tables], Any]) -> Any:
        """Acquire the lock and write a redo record."""
        is_first, served_at = False, 0.0
        now = asyncio.get_running_loop().time

        def called(tables: Tables) -> Any:
            nonlocal is_first, served_at
            known = guard.branches(tables, action.gid)
            if OUTCOME in known:
                raise Closed
            is_first, served_at = known == {action.branch}, now()
            return work(tables)

        result = await super().run(action, resource, called)
        if is_first:
            resource.operational.add(action.gid, served_at)
        return result

    async def act(self, action: Action, resource: Resource, service: Any) -> None:
        """Vote, pre-commit, or apply the decision."""
        if action.name not in {"can_commit", "pre_commit", "settle", "do_commit", "abort"}:
            raise Refused(f"{self.scheme} has no action {action.name!r}")
        if action.name == "settle":
            resource.operational.follow(action.gid, NOBODY)

        def act(tables: Tables) -> peers.Decided | None:
            known = peers.outcome(tables, action.gid)
            if action.name == "settle" or (known is not None and action.name == "pre_commit"):
                return known
            arguments = Guard(tables, action.gid, action.branch).close(CALL)
            if arguments is None:
                if action.name != "abort":
                    raise Refused(
                        f"{action.method.path} was never called as branch {action.branch} of {action.gid}"
                    )
                return peers.decide(tables, action.gid, "aborted")
            record = Redo(tables, self._lock(action.method, action.unpacked(arguments)), action.gid)
            match action.name:
                case "can_commit":
                    if not record.prepare(action.branch):
                        raise Refused(f"{action.method.path} has lost its lock to another transaction")
                case "pre_commit":
                    record.prepare(action.branch, redo.PRE_COMMITTED)
                    if resource.operational.leader(action.gid) != COORDINATOR:
                        raise _undecided(action.gid)
                case _:
                    wanted: peers.Decided = "committed" if action.name == "do_commit" else "aborted"
                    known = peers.decide(tables, action.gid, wanted)
                    record.end(commit=known == "committed")
            return known

        crash_point("branch is to vote or end")
        outcome = await resource.database.transact(act)
        crash_point("branch has voted or ended")
        if outcome is not None:
            resource.operational.forget(action.gid)
        elif action.name == "settle":
            raise _undecided(action.gid)
        if outcome == "aborted" and action.name != "abort":
            raise Refused(ABORTED)
        if outcome == "committed" and action.name == "abort":
            raise Refused("the participants have committed it")


def _undecided(gid: str) -> rpcfw.RpcError:
    message = f"the participants are about to decide {gid} without the coordinator"
    return rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, message)


three_phase = ThreePhase
