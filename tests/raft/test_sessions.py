"""A command that was proposed again takes effect once, also after a snapshot, and with bounded memory."""

import contextlib
import json

import pytest

import rpcfw
from rpcfw.raft import Sessions


class TooMuch(rpcfw.ServiceError):
    left: int


class Purse:
    """A state machine: an amount of money."""

    def __init__(self) -> None:
        self.cents = 100

    def apply(self, command: bytes) -> int:
        amount = int(command)
        if amount > self.cents:
            raise TooMuch(left=self.cents)
        self.cents -= amount
        return self.cents

    def save(self) -> bytes:
        return json.dumps(self.cents).encode()

    def load(self, state: bytes) -> None:
        self.cents = json.loads(state)


def test_a_retried_command_gets_the_same_result_even_after_a_snapshot():
    purse = Purse()
    sessions = Sessions(purse, raises=[TooMuch])
    client = sessions.apply(Sessions.OPEN)
    assert sessions.apply(Sessions.once(client, 1, b"30")) == 70
    with pytest.raises(TooMuch):
        sessions.apply(Sessions.once(client, 2, b"90"))
    purse.cents = 95  # now it would be possible
    restored = Sessions(Purse(), raises=[TooMuch])
    restored.load(sessions.save())
    for each in (sessions, restored):
        assert each.apply(Sessions.once(client, 1, b"30")) == 70
        with pytest.raises(TooMuch) as caught:
            each.apply(Sessions.once(client, 2, b"90"))
        assert caught.value.left == 70
        assert each.apply(Sessions.once(client, 3, b"5")) == 90
        assert each.apply(Sessions.plain(b"5")) == 85
    assert restored.save() == sessions.save()


@pytest.mark.parametrize(
    "outcome", [1j, TooMuch(left=1j), rpcfw.RpcError(rpcfw.Code.ABORTED, "no", {"left": 1j})]
)
def test_a_command_whose_outcome_cannot_be_kept_takes_effect_once_anyway(outcome):
    class Odd(Purse):
        def apply(self, command):
            self.cents -= 1
            if isinstance(outcome, Exception):
                raise outcome
            return outcome

    purse = Odd()
    sessions = Sessions(purse, raises=[TooMuch])
    client = sessions.apply(Sessions.OPEN)
    for _ in range(2):
        with pytest.raises(
            rpcfw.RpcError, match="the command was applied, but its result cannot be serialized: "
        ):
            sessions.apply(Sessions.once(client, 1, b""))
    assert purse.cents == 99


def test_a_command_whose_outcome_was_evicted_is_rejected_instead_of_run_again():
    purse = Purse()
    sessions = Sessions(purse, max_bytes=20_000)
    quiet, busy = sessions.apply(Sessions.OPEN), sessions.apply(Sessions.OPEN)
    sessions.apply(Sessions.once(quiet, 1, b"1"))
    for number in range(1, 200):
        sessions.apply(Sessions.once(busy, number, b"0"))
    with pytest.raises(
        rpcfw.RpcError, match="result of command 99 from client 2 is no longer stored"
    ) as caught:
        sessions.apply(Sessions.once(busy, 99, b"0"))
    assert caught.value.details == {"outcome": "unknown"}
    assert sessions.apply(Sessions.once(quiet, 1, b"1")) == 99
    for _ in range(100):
        sessions.apply(Sessions.OPEN)
    with pytest.raises(rpcfw.RpcError, match="client 1 is unknown or its session has expired"):
        sessions.apply(Sessions.once(quiet, 1, b"1"))
    assert purse.cents == 99
    assert len(sessions.save()) < 20_000


def test_outcomes_are_forgotten_one_by_one_and_over_a_gap_in_the_numbers():
    sessions = Sessions(Purse())
    client = sessions.apply(Sessions.OPEN)
    for number in (*range(1, 103), 150, 2**63):
        sessions.apply(Sessions.once(client, number, b"0"))
        oldest = max(1, number - Sessions.WINDOW + 1)
        with (
            pytest.raises(rpcfw.RpcError, match="no longer stored")
            if oldest > 1
            else contextlib.nullcontext()
        ):
            sessions.apply(Sessions.once(client, oldest - 1 or 1, b"0"))
    restored = Sessions(Purse())
    restored.load(sessions.save())
    assert restored._bytes == sessions._bytes
