"""Each call to a Dubbo provider carries the version and token that the registry lists for its service."""

import contextlib
from urllib.parse import quote

import pytest

import rpcfw
from rpcfw.grpc import Grpc
from rpcfw.registry import MemoryRegistry
from rpcfw.registry.zookeeper.layouts import DubboLayout
from tests.client.cluster.test_missing_methods import Nodes
from tests.support.virtual_time import virtual_time


def echo(service):
    @rpcfw.service(service)
    class Echo:
        async def headers(self) -> str:
            metadata = rpcfw.current_call().metadata
            return " ".join(metadata.get(key, "-") for key in ("tri-service-version", "token"))

    return Echo


def provider(service, query):
    url = f"tri://127.0.0.1:1/{service}?{query}"
    return DubboLayout("/dubbo").read(service, quote(url, safe=""), b"")


@pytest.mark.parametrize(
    ("queries", "expected"),
    [
        (["token=secret", ""], ["- secret", "- -"]),
        (["version=1&dubbo.tag=gray", "dubbo.tag=gray"], ["1 -", "- -"]),
        (["", "version=2"], ["- -", "2 -"]),
        (["version=1&token=one", "version=2&token=two"], ["1 one", "2 two"]),
    ],
)
@virtual_time
async def test_services_at_one_address_each_send_their_own_headers(queries, expected):
    names = ["demo.First", "demo.Second"]
    classes = [echo(name) for name in names]
    transport, registry = Nodes(), MemoryRegistry()
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(registry.close)
        services = [each() for each in classes]
        await stack.enter_async_context(
            rpcfw.serve(*services, listen="mem://1", transports={"mem": transport}, protocols=[Grpc()])
        )
        for name, query in zip(names, queries, strict=True):
            await stack.enter_async_context(registry.register(provider(name, query)))
        client = await stack.enter_async_context(rpcfw.connect(registry, transports={"tcp": transport}))
        assert [await client.stub(each).headers() for each in classes] == expected
