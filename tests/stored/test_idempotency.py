"""Idempotency records that earlier versions wrote to Redis. Never regenerate these samples; add new ones."""

from __future__ import annotations

from typing import Any

from rpcfw import Code, RpcError
from rpcfw._core.result_copy import decode_copy
from rpcfw.middleware import Outcome
from tests.middleware.fleet import METHODS, Gone

RESULT_1 = b"\x82\xa6digest\xc4\x06digest\xa6result\xc4\x05\xa4done"
DECLARED_1 = b"\x83\xa6digest\xc4\x06digest\xa6result\xc4\x00\xa8declared\x92\xa4Gone\xc4\t\x81\xa6number\x07"
ERROR_1 = (
    b"\x83\xa6digest\xc4\x06digest\xa6result\xc4\x00\xa5error\x96\x05\xa2no\xc4\x01\x80\xa5local\xc3\xc2"
)
WITH_JSON_1 = (
    b"\x83\xa6digest\xc4\x06digest\xa6result\xc4\x15\x81\xa4user\x81\xa9user_name\xa3Ada"
    b"\xafresult_for_json\xc4\x14\x81\xa4user\x81\xa8userName\xa3Ada"
)
"""An untyped result that contains a model with an alias."""
RECORD_1 = ("rpcfw:idempotency:6b", "format", 1, "owner", "5e", "lease", 1798363000000, "outcome", RESULT_1)
"""The arguments of HSET for a whole record, which the store's tests load into Redis."""


def test_outcomes_of_format_1_open() -> None:
    method = METHODS["place"]
    assert Outcome.decode(method, RESULT_1) == Outcome(b"\xa4done", digest=b"digest")
    for data, expected in ((DECLARED_1, Gone(7)), (ERROR_1, RpcError(Code.NOT_FOUND, "no", executed=True))):
        error = Outcome.decode(method, data).error
        assert (type(error), vars(error)) == (type(expected), vars(expected))


def test_an_outcome_with_a_result_for_json_opens() -> None:
    outcome = Outcome.decode(METHODS["place"], WITH_JSON_1)
    assert decode_copy(dict[str, Any], outcome.result) == {"user": {"user_name": "Ada"}}
    assert decode_copy(dict[str, Any], outcome.result_for_json) == {"user": {"userName": "Ada"}}


def test_a_result_for_json_is_only_written_if_there_is_one() -> None:
    method = METHODS["place"]
    for data in (RESULT_1, WITH_JSON_1):
        assert Outcome.decode(method, data).encode(method) == data
