"""An option in a URL takes effect or is rejected."""

import re

import pytest

import rpcfw
from rpcfw.grpc import Grpc


@rpcfw.service("test.Stock")
class Stock:
    async def count(self) -> int:
        return 3


@pytest.mark.parametrize("scheme", ["tcp", "static"])
async def test_the_protocol_option_selects_grpc(scheme):
    async with (
        rpcfw.serve(Stock(), listen="grpc://127.0.0.1:0", protocols=[Grpc()]) as server,
        rpcfw.connect(f"{scheme}://127.0.0.1:{server.endpoint.port}?protocol=grpc") as client,
    ):
        assert await client.stub(Stock).count() == 3


def test_a_name_in_memory_can_end_with_a_port():
    assert rpcfw.Endpoint.parse("mem://shop:5?protocol=grpc").is_grpc


@pytest.mark.parametrize(
    ("url", "fix"),
    [
        ("tcp://127.0.0.1:1?ca=ca.pem", "use tls://"),
        ("static://127.0.0.1:3,127.0.0.1:4?ca=ca.pem", "set scheme=tls"),
        ("grpc://127.0.0.1:1?ca=ca.pem", "use grpcs://"),
        ("tcp://127.0.0.1:1?compression=gzip", "compression=True"),
        ("grpc://127.0.0.1:1?compression=zstd", "compression=gzip"),
        ("tcp://127.0.0.1:1?keepalive_s=5", "a gRPC URL"),
        ("tcp://127.0.0.1:1?timeout_s=5", "connect()"),
    ],
)
def test_an_option_without_effect_is_rejected(url, fix):
    with pytest.raises(ValueError, match=re.escape(fix)):
        rpcfw.connect(url)


def test_labels_and_suitable_options_are_not_reported(caplog):
    rpcfw.connect("tcp://127.0.0.1:2?zone=a&protocol=grpc&compression=gzip&keepalive_s=5")
    assert caplog.messages == []


def test_a_server_names_the_scheme_for_grpc():
    with pytest.raises(ValueError, match="with protocol=grpc; use grpc://"):
        rpcfw.serve(Stock(), listen="tcp://127.0.0.1:0?protocol=grpc")
