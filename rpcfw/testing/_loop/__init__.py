"""A deterministic event loop that runs in virtual time."""
