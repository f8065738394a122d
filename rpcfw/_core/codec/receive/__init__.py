"""Decodes and validates messages.

msgspec decodes everything except the types that only pydantic or the program can create. `targets` tells msgspec where
those are, and `models` has the hooks that create them. `msgpack` and `json` put the steps together.
"""
