"""Decodes and validates messages.

msgspec decodes everything except the types that only pydantic or the program can create. `targets` marks those types
for msgspec, and `models` has the hooks that create them. `msgpack` and `json` put the steps together.
"""
