"""Histories of operations, and consistency checkers for them."""
