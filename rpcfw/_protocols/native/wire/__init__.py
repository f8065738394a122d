"""A sans-I/O implementation of the protocol that docs/reference/wire-format.md specifies."""
