"""The state of a saga in `rpcfw_transactions`. Never regenerate these samples. Add one for each new format."""

from rpcfw.transactions import AbortReason
from rpcfw.transactions._log import _decode

WITHOUT_REASON = (
    '{"gid":"a","timeout_s":30.0,"action":"undo","outcome":"aborted","branches":[],"owner":"b","attempt":2}'
)
WITH_REASON = (
    '{"gid":"a","timeout_s":30.0,"action":"undo","outcome":"aborted","branches":[],"owner":"b","attempt":2,'
    r'"abort_reason":{"step":"Shop/pay","code":"NOT_FOUND","message":"no caf\u00e9"}}'
)


def test_a_state_is_read_with_and_without_its_abort_reason() -> None:
    assert _decode(1, WITHOUT_REASON).abort_reason is None
    assert _decode(1, WITH_REASON).abort_reason == AbortReason("Shop/pay", "NOT_FOUND", "no café")
