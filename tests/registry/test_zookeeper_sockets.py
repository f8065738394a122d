"""A pause of the client is not mistaken for a silent ZooKeeper server."""

import socket
from types import SimpleNamespace

import pytest

from rpcfw.registry.zookeeper import sockets


def test_silence_is_measured_from_when_the_request_has_been_sent(monkeypatch):
    now = 0.0
    monkeypatch.setattr(sockets, "time", SimpleNamespace(monotonic=lambda: now))
    handler = sockets.SocketHandler(None, timeout_s=1, silence_s=5, on_failure=print)
    link, wake_up = socket.socketpair()
    with link, wake_up:
        handler.select([], [link], [], 0)
        now += 6  # another thread holds the GIL before kazoo can send the request
        assert handler.select([link, wake_up], [], [], 0) == ([], [], [])
        now += 6
        with pytest.raises(TimeoutError):
            handler.select([link, wake_up], [], [], 0)
