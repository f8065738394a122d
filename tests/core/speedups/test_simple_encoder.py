"""The C encoder for simple replies keeps its work when it meets a scalar that msgspec must write."""

import datetime
import decimal
import uuid
from typing import Any

import msgspec
import pytest

from rpcfw._core.codec.common.packing import simple_encoder
from rpcfw._core.speedups.choice import records
from rpcfw._core.tree import node_of

NOW = datetime.datetime(2027, 1, 5, 1, 2, 3, 4, datetime.UTC)
TIMES = [NOW, NOW.replace(tzinfo=None), NOW.date(), NOW.time(), datetime.timedelta(1)]
TEXTS = ["x" * 5000, "x" * 65535, "x" * 65536, "é" * 40000]


@pytest.mark.parametrize(
    "last", [*TIMES, uuid.UUID(int=1), decimal.Decimal("1.50"), *TEXTS], ids=lambda last: type(last).__name__
)
def test_the_rows_before_a_scalar_are_encoded_once(last):
    passed_on = []

    def otherwise(value):
        passed_on.append(value)
        return msgspec.msgpack.encode(value)

    value = {"rows": [{"id": number} for number in range(1000)], "last": last}
    encode = simple_encoder(node_of(dict[str, Any]), otherwise) or otherwise  # the pure-Python core has none
    assert encode(value) == msgspec.msgpack.encode(value)
    assert len(passed_on) == (0 if records else 1)


def test_a_value_that_is_mostly_one_string_is_left_to_msgspec():
    def otherwise(value):
        return None

    encode = simple_encoder(node_of(dict[str, Any]), otherwise) or otherwise
    assert encode({"text": "x" * 5000}) is None
