"""Unusual text in a request costs about as much as ordinary JSON of the same size."""

import json
import math
import tracemalloc
import urllib.parse

import pytest
from google.protobuf import field_mask_pb2, struct_pb2, wrappers_pb2
from google.rpc.status_pb2 import Status

import rpcfw
from rpcfw._core.codec import MessageError, MessageTooLarge, plan_of
from rpcfw._core.codec.limits.json import check_json
from rpcfw._core.codec.limits.protobuf import json_costs
from rpcfw._core.custom_types import message_json
from rpcfw._protocols.http.urlencoded import parse_pairs
from rpcfw._protocols.protobuf.json_messages import parse_json
from rpcfw.http import Http
from tests.protocols.http.raw import serving
from tests.protocols.mcp import raw as mcp
from tests.seed import seeded_rng

SIZE = 500_000
LONG_MASK = "A," * 1_100_000


@rpcfw.service
class Texts:
    @rpcfw.http.post("/form", form=True)
    async def count(self, text: str) -> int:
        return len(text)


async def peak_bytes(site, *request):
    """Return the response to a request, and the most memory that the client and the server used for it."""
    tracemalloc.start()
    try:
        return await site.ask(*request), tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def test_urlencoded_text_is_parsed_as_by_the_standard_library():
    rng = seeded_rng()
    for _ in range(3_000):
        data = bytes(rng.choices(b"%%%%00aF3Dg=&+ _\r\n\0\x01\xff", k=rng.randrange(12)))
        pairs = urllib.parse.parse_qsl(data.decode("latin-1"), keep_blank_values=True, encoding="latin-1")
        assert [*parse_pairs(data)] == [
            (name.encode("latin-1"), text.encode("latin-1")) for name, text in pairs
        ]


@pytest.mark.parametrize(("unit", "length"), [(b"%", SIZE), (b"%41%", SIZE // 2)])
async def test_a_form_of_percent_signs_needs_no_object_for_each(unit, length):
    body, headers = (
        b"text=" + unit * (SIZE // len(unit)),
        {"content-type": "application/x-www-form-urlencoded"},
    )
    async with serving(Texts(), http=Http()) as site:
        response, peak = await peak_bytes(site, "/form", body, headers)
    assert response.json() == length
    assert peak < 15 * SIZE


@pytest.mark.parametrize("version", [mcp.CURRENT, mcp.EARLIER])
@pytest.mark.parametrize("replaced", [b"NAME", b"tools/call", b"2.0"])
async def test_a_long_name_in_an_mcp_request_is_not_quoted_whole(replaced, version):
    path, body, headers = mcp.tool_call("NAME", version=version)
    async with serving(Texts(), http=mcp.EveryMethod()) as site:
        await site.ask(path, body, headers)
        _, ordinary = await peak_bytes(site, *mcp.tool_call("Texts.count", {"text": "a" * SIZE}))
        response, peak = await peak_bytes(site, path, body.replace(replaced, b"\x7f" * SIZE), headers)
    assert "error" in response.json()
    assert peak < 1.2 * ordinary


@pytest.mark.parametrize("comma", [",", r"\u002C"])
def test_the_paths_of_a_field_mask_count_towards_the_memory_limit(comma):
    costs = json_costs(field_mask_pb2.FieldMask.DESCRIPTOR)
    check_json(b'"%b"' % LONG_MASK[:200_000].replace(",", comma).encode(), costs)
    with pytest.raises(MessageTooLarge, match="max_decoded_bytes"):
        check_json(b'"%b"' % LONG_MASK.replace(",", comma).encode(), costs)


def test_a_field_mask_in_an_any_counts_too():
    detail = {"@type": "type.googleapis.com/google.protobuf.FieldMask", "value": LONG_MASK}
    data = json.dumps({"details": [detail]}).encode()
    with pytest.raises(MessageTooLarge):
        check_json(data, json_costs(Status.DESCRIPTOR))
    with pytest.raises(MessageError, match="max_decoded_bytes"):
        plan_of(Status).json_decoder()(data)


def test_commas_in_other_strings_are_free():
    check_json(json.dumps({"message": LONG_MASK}).encode(), json_costs(Status.DESCRIPTOR))
    check_json(json.dumps({"table": LONG_MASK}).encode(), json_costs(struct_pb2.Struct.DESCRIPTOR))


@pytest.mark.parametrize("text", ["3e38", "-3.4028235e38", "inf", "+Infinity", "NAN"])
def test_a_quoted_float_needs_no_slow_check(text, monkeypatch):
    monkeypatch.delattr(message_json, "known_value")
    value = message_json.reader_of(wrappers_pb2.FloatValue.DESCRIPTOR, True)(text)["value"]
    assert value == pytest.approx(float(text), rel=1e-7, nan_ok=True)
    assert math.isinf(wrappers_pb2.FloatValue(value=value).value) == math.isinf(float(text))


@pytest.mark.parametrize("text", ["3.4028236e38", "1e999", "nan"])
def test_a_quoted_float_that_is_out_of_range_is_still_rejected(text):
    with pytest.raises(message_json.UncommonError):
        message_json.reader_of(wrappers_pb2.FloatValue.DESCRIPTOR, True)(text)
    with pytest.raises(ValueError, match="invalid"):
        parse_json(wrappers_pb2.FloatValue.DESCRIPTOR, json.dumps(text).encode())
