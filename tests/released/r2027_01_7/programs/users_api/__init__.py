"""Modules generated from .proto files."""
