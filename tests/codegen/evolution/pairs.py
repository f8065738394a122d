"""Derives an interface and its edited version from a seed."""

import copy
import difflib
import itertools
from dataclasses import dataclass

from tests.codegen.evolution.constraints import Constrained
from tests.codegen.evolution.edits import EDITS
from tests.codegen.evolution.generator import PYDANTIC_STYLES, Generator, NoTargetError
from tests.codegen.evolution.interfaces import IMPORTS, Interface
from tests.codegen.evolution.shapes import Record


@dataclass
class Pair:
    """Two versions of an interface.

    Attributes:
        lock: When the lock file is created: "before release", "after release" but before the edit, or "never".
        uses_skeleton: Whether the servers subclass a generated skeleton instead of the interface.
    """

    edit: str
    old: Interface
    new: Interface
    lock: str
    uses_skeleton: bool = False

    def __str__(self):
        old, new = (each.source().removeprefix(IMPORTS).splitlines() for each in (self.old, self.new))
        lines = [line for line in difflib.ndiff(old, new) if line.strip() and not line.startswith("?")]
        return "\n".join([f"{self.edit}; lock file: {self.lock}; skeleton: {self.uses_skeleton}", *lines])


def pair_of(seed):
    """Return the pair for a seed.

    Each round of consecutive seeds goes through all kinds of edit. Even rounds use small interfaces, which run faster.
    """
    round_number, index = divmod(seed, len(EDITS))
    edit = list(EDITS)[index]
    is_small = round_number % 2 == 0
    max_size = 6 if is_small else 200
    draw = Generator(seed, is_small)
    while True:
        old = draw.interface()
        max_size += 0.2  # some edits need a larger interface
        if len(list(old.walk())) > max_size:
            continue
        new = copy.deepcopy(old)
        try:
            EDITS[edit](draw, new)
        except NoTargetError:
            continue
        if new.source() != old.source() and not has_msgspec_in_pydantic(new):
            lock = draw.choice(["before release", "before release", "after release", "never"])
            return Pair(edit, old, new, lock, uses_skeleton=draw.random() < 0.5)


def has_msgspec_in_pydantic(interface):
    models = [record for record in interface.find(Record) if record.style in PYDANTIC_STYLES]
    for shape in itertools.chain.from_iterable(model.walk() for model in models):
        if isinstance(shape, Record) and "struct" in shape.style:
            return True
        if isinstance(shape, Constrained) and not shape.ladder.fits(in_pydantic=True):
            return True
    return False
