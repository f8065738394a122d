"""A session's handling of incoming data, with either core."""

from __future__ import annotations

import pytest

from rpcfw._core.budget import Budget
from rpcfw._core.limits import ConnectionLimits
from rpcfw._protocols.native.resources import Resources
from rpcfw._protocols.native.session import Session


async def test_a_session_without_a_link_rejects_incoming_data() -> None:
    """A link can fail during setup and still deliver data."""
    session = Session(
        Resources(Budget(1 << 20)),
        ConnectionLimits(),
        on_open=lambda: None,
        on_lost=lambda reason, error: None,
    )
    with pytest.raises(AttributeError):
        session.buffer_updated(1)
