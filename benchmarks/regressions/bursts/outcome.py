"""The outcome of a workload, and the rules that decide whether it has become worse."""

from dataclasses import dataclass


@dataclass
class Outcome:
    """The result of one seed. The dicts are by method, and `finished_s` is when its last call ended.

    `resent` counts the errors of one-way calls that found no room.
    """

    seed: int
    sent: dict[str, int]
    ran: dict[str, int]
    finished_s: dict[str, float]
    worst_wait_s: float
    ordinary_failures: int
    resent: int = 0

    def __str__(self) -> str:
        methods = ", ".join(
            f"{name} ran {self.ran[name]} of {sent} in {self.finished_s[name]:.1f} s"
            for name, sent in self.sent.items()
        )
        ordinary = (
            f"ordinary calls waited up to {self.worst_wait_s:.2f} s, and {self.ordinary_failures} failed"
        )
        return f"{methods}; {ordinary}"

    def lost(self, method: str) -> int:
        """Return the number of calls of a method that were sent, but did not run."""
        return self.sent[method] - self.ran[method]


def losing_methods(old: Outcome, new: Outcome) -> list[str]:
    """Return the methods that lose more calls."""
    return [name for name in old.sent if new.lost(name) > old.lost(name)]


def slower_methods(old: Outcome, new: Outcome) -> list[str]:
    """Return the methods whose calls take over twice as long, and over a second longer."""
    return [name for name, old_s in old.finished_s.items() if new.finished_s[name] > old_s + max(old_s, 1)]
