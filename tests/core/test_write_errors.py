"""Flushing the standard streams never fails."""

import io
import sys

import pytest

from rpcfw._core.runtime.write_errors import drop_unwritable_output


@pytest.mark.parametrize("give_up", [io.TextIOWrapper.close, io.TextIOWrapper.detach])
def test_an_unusable_stdout_does_not_keep_stderr_from_being_flushed(give_up, monkeypatch):
    stdout = io.TextIOWrapper(io.BytesIO())
    stderr = io.TextIOWrapper(io.BytesIO())
    give_up(stdout)
    stderr.write("warning")
    monkeypatch.setattr(sys, "__stdout__", stdout)
    monkeypatch.setattr(sys, "__stderr__", stderr)
    drop_unwritable_output()
    assert stderr.buffer.getvalue() == b"warning"
