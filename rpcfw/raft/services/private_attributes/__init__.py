"""Stores the private attributes of pydantic models in a snapshot, as corrections (see `corrections`).

Encoding a model omits them, and decoding gives them their defaults or derives them again. A value that differs from
that result is stored whole. It is never corrected in place, because a derived value may be part of another object.
A value that cannot be stored is omitted, and never prevents a snapshot.

Members do not compare private attributes, because a read may fill one on a single member.
"""
