"""Fixtures for the console's tests."""

import pytest


@pytest.fixture
def patient_polls(monkeypatch):
    """Keep a slow server from counting as unreachable, which would change the warnings about an edit."""
    monkeypatch.setattr("rpcfw._cli.console.fleet.TIMEOUT_S", 60)
