"""A difference between two versions of an interface, and its effect on messages in each direction.

One side may read what the other cannot, so each direction is judged separately. `compatibility` reports drifts between
an old and a new version; `agreement` reports them between a client and a server, of which neither is known to be newer.
Drifts are found in `comparison` and `members`.
"""

from __future__ import annotations

import dataclasses
import enum
from typing import Final, Literal


class Fit(enum.IntEnum):
    """How much of what one side may send the other side can read."""

    NONE = 0
    SOME = 1
    ALL = 2


@dataclasses.dataclass(frozen=True, slots=True)
class Effect:
    """The effect on the messages that one side writes and the other reads.

    Attributes:
        fit: how many of them can be read.
        text: why not all, with ``{writer}`` and ``{reader}`` in place of the two sides.
        value: the refused value as errors show it, if it is a single one.
    """

    fit: Fit = Fit.ALL
    text: str = ""
    value: str = ""


FINE: Final = Effect()

Level = Literal["safe", "warning", "breaking"]


@dataclasses.dataclass(frozen=True, slots=True)
class Drift:
    """One difference.

    Attributes:
        path: what differs: ``shop.Orders.place.coupon``, or ``Order.price`` for a field of a message.
        kind: the kind of change in a few words, such as "field added".
        text: the change from the old to the new version, its effect, and how to fix it.
        forward: the effect on messages from the old version to the new one.
        backward: the effect on messages from the new version to the old one.
        at_least: the minimum level, for changes that lose a value without an error.
    """

    path: str
    kind: str
    text: str
    forward: Effect = FINE
    backward: Effect = FINE
    at_least: Level = "safe"

    @property
    def level(self) -> Level:
        """Breaking if messages that are sent today fail. A warning if only new kinds of messages can fail."""
        if self.forward.fit is not Fit.ALL or self.backward.fit is Fit.NONE or self.at_least == "breaking":
            return "breaking"
        return "warning" if self.backward.fit is Fit.SOME else self.at_least
