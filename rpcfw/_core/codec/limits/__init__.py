"""Estimates what a message costs once it is decoded, and limits the errors of its validation."""
