"""Show a Paxos decision, a livelock between duelling proposers, and how to resolve it."""

import argparse

from examples import piped
from examples.consensus.paxos.script import Script

ROUNDS = 1000
SHOWN = 2


def decision() -> None:
    """Show two proposers that propose different values and agree on one."""
    print("One decision. p1's proposal reaches two of three acceptors; p2 does not know that.\n")
    script = Script()
    script.run("acceptors a1 a2 a3")
    for line in ("prepare p1", "accept p1 tea a1 a2", "prepare p2 a2 a3", "accept p2 coffee"):
        print(script.run(line), end="")


def duel() -> Script:
    """Show a livelock in which each proposer starts a higher ballot just before the other's proposal arrives."""
    print("\nDueling proposers. Each starts a higher ballot just before the other's proposal arrives.\n")
    script = Script()
    script.run("acceptors a1 a2 a3")
    print(script.run("prepare p1"), end="")
    for number in range(ROUNDS):
        line, other = ("accept p1 tea", "p2") if number % 2 == 0 else ("accept p2 coffee", "p1")
        told = script.run(f"prepare {other}") + script.run(line)
        if number < SHOWN:
            print(round_trips(told), end="")
    print(f"  ... chosen: {script.value or 'nothing'}, after {ROUNDS:,} rounds")
    return script


def round_trips(told: str) -> str:
    """Remove the indented explanations, which the first example already shows."""
    return "".join(line for line in told.splitlines(keepends=True) if not line.startswith(" "))


def cure(script: Script) -> None:
    """Resolve the livelock by letting only one proposer propose."""
    print("\nThe solution. p1 is the distinguished proposer, and p2 stops proposing.\n")
    before = script.round_trips
    print(round_trips(script.run("prepare p1") + script.run("accept p1 tea")), end="")
    print(f"  chosen: {script.value}, after {script.round_trips - before} round trips")


def main() -> None:
    """Run all three examples."""
    argparse.ArgumentParser(prog="python -m examples.consensus.paxos", description=__doc__).parse_args()
    decision()
    cure(duel())


if __name__ == "__main__":
    piped.run(main)
