"""Reads the declarations of the class that implements a service."""
