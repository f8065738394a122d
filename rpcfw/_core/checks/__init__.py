"""Validation of the arguments and options of the public API."""
