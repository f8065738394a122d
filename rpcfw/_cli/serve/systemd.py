"""Notifications for systemd units with ``Type=notify``, as specified in sd_notify(3)."""

import os
import socket

from rpcfw._cli.output import say

READY = "READY=1"
STOPPING = "STOPPING=1"
_TIMEOUT_S = 1.0


def notify(state: str) -> None:
    """Send a status notification if the process runs under systemd. Errors are printed but do not stop the server."""
    address = os.environ.get("NOTIFY_SOCKET")
    if not address:
        return
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            sender.settimeout(_TIMEOUT_S)
            # A leading @ represents the zero byte of an address in Linux's abstract namespace.
            sender.sendto(state.encode(), f"\0{address[1:]}" if address.startswith("@") else address)
    except OSError as error:
        say(f"warning: cannot send {state} to NOTIFY_SOCKET={address}: {error.strerror or error}")
