"""The protocol without I/O: bytes in, frames out, with time passed in. docs/reference/wire-format.md is its specification."""
