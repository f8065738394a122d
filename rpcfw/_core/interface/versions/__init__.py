"""Compatibility between two versions of an interface."""
