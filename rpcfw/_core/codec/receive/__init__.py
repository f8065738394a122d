"""Decodes and validates messages.

msgspec decodes everything except the types that only pydantic or the program can create. `targets` marks those types
for msgspec, and `models` has the hooks that create them. `msgpack` and `json` put the steps together.

Validators can run a second time: to locate an error, if one of them raises `PydanticOmit`, and if an invalid JSON
body of 4,096 bytes or more is parsed again to report its errors.
"""
