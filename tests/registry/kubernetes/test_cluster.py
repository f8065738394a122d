"""The Kubernetes registry against a real kube-apiserver, with the permissions from the deployment guide."""

import asyncio
import contextlib
import dataclasses
import json
import shutil
import signal
import subprocess
import sys

import aiohttp
import pytest

from rpcfw.registry import open_registry
from rpcfw.registry.kubernetes import KubernetesRegistry, api
from rpcfw.testing import registry_contract
from tests.docs.pages import ROOT
from tests.registry.kubernetes.cluster import SLICES, endpoint_slice, pod, running_cluster, until
from tests.registry.servers import Relay

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def server():
    with running_cluster() as server:
        yield server


@pytest.fixture
async def cluster(server):
    await server.request("DELETE", SLICES)
    return server


class Translated(KubernetesRegistry):
    """EndpointSlices have no weights and reject loopback, so the contract's values travel as a zone and 10.0.0.1."""

    async def watch(self, service):
        async with contextlib.aclosing(super().watch(service)) as snapshots:
            async for snapshot in snapshots:
                yield frozenset(map(self._translate, snapshot))

    def _translate(self, entry):
        host, weight = entry.endpoint.host.replace("10.", "127."), int(entry.endpoint.labels["zone"])
        return dataclasses.replace(
            entry, endpoint=dataclasses.replace(entry.endpoint, host=host, weight=weight)
        )


class Offers:
    patience_s = 30.0

    def __init__(self, cluster):
        self._cluster = cluster

    def open(self):
        return Translated.from_url(self._cluster.url("{service}"))

    async def offer(self, service, endpoints):
        name = service.lower().replace(".", "-")
        for port in (7001, 7002):
            pods = [pod("10.0.0.1", zone=str(each.weight)) for each in endpoints if each.port == port]
            await self._cluster.put(endpoint_slice(f"{name}-{port}", pods, [("rpc", port)], service=name))


async def wait_for_hosts(watch, *hosts):
    async with asyncio.timeout(60):
        async for snapshot in watch:
            if sorted(entry.endpoint.host for entry in snapshot) == [*hosts]:
                return
    pytest.fail("the watch ended")


@pytest.mark.parametrize("check", registry_contract.WATCHING, ids=registry_contract.name_of)
async def test_contract(check, cluster):
    await check(Offers(cluster))


async def test_pages_are_joined_and_changes_during_an_outage_are_found(cluster, monkeypatch):
    monkeypatch.setattr(api, "_PAGE_SIZE", 2)
    for number in "123":
        await cluster.put(endpoint_slice(f"part-{number}", [pod(f"fd00::{number}")], family="IPv6"))
    relay = Relay(cluster.port)
    await relay.open()
    url = cluster.url().replace(f":{cluster.port}", f":{relay.port}")
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(relay.cut)
        registry = open_registry(url)
        stack.push_async_callback(registry.close)
        watch = registry.watch("Greeter")
        assert len(await anext(watch)) == 3
        await relay.cut()
        await until(lambda: registry.problem)
        await cluster.request("DELETE", f"{SLICES}/part-1")
        assert len(await anext(registry.watch("Other"))) == 3
        await relay.open()
        await wait_for_hosts(watch, "fd00::2", "fd00::3")
        await until(lambda: not registry.problem)
        await cluster.request("DELETE", f"{SLICES}/part-2")
        await wait_for_hosts(watch, "fd00::3")


async def test_a_cancelled_watch_closes_its_socket_although_the_server_is_paused(cluster, monkeypatch):
    sockets, watching, connect = [], asyncio.Event(), aiohttp.TCPConnector.connect

    async def recorded(*arguments, **options):
        connection = await connect(*arguments, **options)
        sockets.append(connection.transport.get_extra_info("socket"))
        return connection

    monkeypatch.setattr(aiohttp.TCPConnector, "connect", recorded)
    client = api.ApiServer(cluster.address, "default", cluster.folder, timeout_s=60, watch_s=60)
    following = asyncio.create_task(client.follow("greeter", lambda _: None, watching.set))
    await watching.wait()
    cluster._process.send_signal(signal.SIGSTOP)
    try:
        following.cancel()
        await asyncio.wait([following])
        assert {each.fileno() for each in sockets} == {-1}
    finally:
        cluster._process.send_signal(signal.SIGCONT)


async def test_rejected_tokens_are_explained_and_a_new_token_is_used(cluster, tmp_path):
    await cluster.put(endpoint_slice("part", [pod("10.0.0.1")]))
    shutil.copy(cluster.folder / "ca.crt", tmp_path)
    (tmp_path / "token").write_text("expired")
    registry = open_registry(cluster.url(account=tmp_path))
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(registry.close)
        found = asyncio.create_task(wait_for_hosts(registry.watch("Greeter"), "10.0.0.1"))
        await until(lambda: "401" in registry.problem and "valid service account token" in registry.problem)
        (tmp_path / "token").write_text("guest-token\n")
        await until(lambda: "status 403" in registry.problem)
        assert 'User "guest"' in registry.problem
        assert (
            "Role in the namespace default that allows list and watch on endpointslices" in registry.problem
        )
        shutil.copy(cluster.folder / "token", tmp_path)
        await found


def test_a_rollout_in_network_namespaces_loses_no_call():
    isolated = ["unshare", "--map-root-user", "--net", "--mount", "--pid", "--kill-child"]
    command = [*isolated, sys.executable, "-m", "tests.registry.kubernetes.rollout"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=170, check=False)
    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout)
    print(result)
    assert result["errors"] == []
    assert len(result["answers"]) == 6
    assert result["nodes"] == [f"tcp://10.1.0.{number}:7000" for number in (5, 6, 7)]
