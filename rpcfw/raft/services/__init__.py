"""Replicated services: the `replicated` decorator, and the server that runs such a service on a `Member`.

These modules ensure that all members derive the same state from the log:

- A reply waits until a majority has the same checksums for all entries so far (`agreement.py`).
- After a restart, a member votes with the checksums that it acknowledged, not those of its replay (`ledger.py`).
- A type whose encoding changes gets a new checksum tag, so that releases do not appear to diverge (`revisions.py`).
- The leader logs confirmed checksums, and entries that compare the state (`checkpoints.py`).
- Different versions compare the fields that they share (`layout.py`).
- A snapshot restores the state exactly, or is not taken (`corrections.py`).
- While versions differ, each adds its defaults to a command before it is logged, and drops nothing (`arguments.py`).
- A thread saves the state while no entries are applied. For a large one, followers take turns (`saving.py`).
- A member that cannot derive the state copies it from another (`repair.py`).

Format 1 has no fields of its own for three things, which an entry or a snapshot may also lack:

- The leader's own entries look like expired retries.
- A command's caller, and whether it checks access rules and may read metadata, are among its defaulted parameters.
- A snapshot's notes are attributes whose names start with a colon.
"""
