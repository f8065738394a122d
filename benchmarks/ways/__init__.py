"""Sync code, errors, large values, new connections and startup, each beside the library that a team would use instead.

`cases` has the rows. Each library's module has only the calls that its subjects in `ours` and `peers` lack.
"""
