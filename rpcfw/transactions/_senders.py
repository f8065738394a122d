"""Records who has chosen the ID of an inbox message, so that another caller cannot read or suppress the message."""

from __future__ import annotations

import re

from rpcfw._core.call import Call
from rpcfw.errors import Code, RpcError
from rpcfw.transactions._context import RELAY_KEY
from rpcfw.transactions._store import now_ms

_GENERATED_ID = re.compile("([0-9a-f]{12})[0-9a-f]{20}")


def sender_of(call: Call, id: str, keep_s: float) -> dict[str, str]:
    """Return the record of a message's sender. It is empty if any caller may repeat the message.

    No sender is recorded for an anonymous caller or an outbox relay. The record is only stored when an ID first
    arrives, so a later caller cannot bypass an existing record by posing as a relay.
    """
    if not call.principal.name or RELAY_KEY in call.metadata:
        return {}
    # A relay of rpcfw 0.3.0 is only recognizable by its IDs, which start with the time.
    # An ID counts as such if that time is plausible: at most `keep_s` ago, or up to an hour ahead for clock skew.
    if any(now_ms(-keep_s) < int(time, 16) < now_ms(3600) for time in _GENERATED_ID.findall(id)):
        return {}
    return {"sender": call.principal.name, "issuer": str(call.principal.claims.get("iss", ""))}


def check_sender(call: Call, id: str, sender: dict[str, str], role: str) -> None:
    """Raise RpcError unless the caller is the recorded sender of a message, or has the role."""
    caller = call.principal
    # Only compare the issuers if both are known. An identity that `OnBehalf` has forwarded has none.
    issuers = {sender["issuer"], str(caller.claims.get("iss", ""))} - {""}
    is_same_sender = caller.name == sender["sender"] and len(issuers) <= 1
    if not is_same_sender and role not in caller.roles:
        raise RpcError(
            Code.ALREADY_EXISTS,
            f"{call.method.path}: another caller has used the message ID {id!r:.100}; send a unique ID, or give the "
            f"role {role!r} to callers that repeat each other's messages",
        )
