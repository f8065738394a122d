"""The stored form of a registration."""

from __future__ import annotations

import msgspec
import pytest

from rpcfw import Endpoint, Registration
from rpcfw.registry.remote import bytes_of

ENDPOINT = Endpoint.parse("tcp://10.0.0.1:7000")


def test_an_entry_is_encoded_by_orjson_in_the_released_format(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(msgspec.json, "encode")
    assert Registration("caf\xe9", ENDPOINT, "2", "a\x1b\n", 1790000000.25).to_json() == (
        b'{"service":"caf\xc3\xa9","endpoint":"tcp://10.0.0.1:7000","version":"2","instance":"a\\u001b\\n",'
        b'"started_at":1790000000.25,"format":1}'
    )


def test_an_integer_over_64_bits_is_stored() -> None:
    assert Registration.from_json(Registration("a", ENDPOINT, started_at=2**70).to_json()).started_at == 2**70


@pytest.mark.parametrize(
    "entry", [Registration("a\udc80", ENDPOINT), Registration("a", ENDPOINT, started_at=float("nan"))]
)
def test_values_that_json_cannot_represent_are_rejected(entry: Registration) -> None:
    with pytest.raises(ValueError, match=r"surrogates|started_at"):
        bytes_of(entry)
