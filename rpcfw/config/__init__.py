"""Typed configuration from files, remote stores and the environment, and traffic rules."""
