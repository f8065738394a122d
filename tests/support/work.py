"""Measures work as a number of function calls, which does not depend on the speed of the machine."""

import cProfile


class Work(cProfile.Profile):
    """Counts the calls of Python and built-in functions that this thread makes in a `with` block."""

    @property
    def calls(self) -> int:
        return sum(entry.callcount for entry in self.getstats())
