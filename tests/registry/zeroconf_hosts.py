"""The scenarios of `test_zeroconf_hosts`, which runs each one in new network and PID namespaces.

This process is the client's host. The server's host is a second network namespace, which ends with this process.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging.handlers
import os
import subprocess
import sys
from collections.abc import AsyncIterator

import rpcfw
from rpcfw.balancer import IpHash
from rpcfw.registry import Registry, open_registry, zeroconf

ALL = "zeroconf://all"
TIMEOUT_S = 60


@rpcfw.service("plant.Sensor")
class Sensor:
    async def read(self) -> int:
        return 1


class Host:
    """The network namespace of a process. `/proc` lists it as `proc_name`, its PID outside the PID namespace."""

    def __init__(self, pid: int, proc_name: str) -> None:
        self.pid = pid
        self._enter = ["nsenter", f"--net=/proc/{proc_name}/ns/net"]
        self.ip("link set lo up")

    def ip(self, *commands: str) -> None:
        subprocess.run([*self._enter, "ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)

    def link(self, other: Host, name: str) -> None:
        self.ip(f"link add {name} up type veth peer name {name} netns {other.pid}")
        other.ip(f"link set {name} up")

    @contextlib.asynccontextmanager
    async def serve(self, options: str) -> AsyncIterator[str]:
        """Start `rpcfw run`, and yield the line that reports its first attempt to register."""
        run = [sys.executable, "-m", "rpcfw", "run", "tests.registry.zeroconf_hosts:Sensor", *options.split()]
        process = await asyncio.create_subprocess_exec(
            *self._enter, *run, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        )
        line = ""
        while "registered at" not in line:
            line = (await process.stdout.readline()).decode()
            sys.stderr.write(line)
            assert line, "the server has exited"
        try:
            yield line
        finally:
            process.kill()  # a graceful shutdown would wait for connections from previous addresses
            sys.stderr.write((await process.communicate())[0].decode())


async def until_listed(registry: Registry, *hosts: str) -> None:
    async with asyncio.timeout(TIMEOUT_S), contextlib.aclosing(registry.watch("plant.Sensor")) as watch:
        async for snapshot in watch:
            listed = sorted(entry.endpoint.host for entry in snapshot)
            print(f"expected {hosts}, listed {listed}", file=sys.stderr)
            if listed == sorted(hosts):
                return


async def until_answered(client: rpcfw.Client) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            with contextlib.suppress(rpcfw.RpcError, TimeoutError):
                await asyncio.wait_for(client.stub(Sensor).read(), 1)
                return
            await asyncio.sleep(0.1)


async def late_interface_and_changed_addresses(here: Host, there: Host, registry: Registry) -> None:
    async with there.serve(f"--listen tcp://0.0.0.0:7000 -r {ALL}?ttl_s=2") as report:
        assert "not registered" in report
        await until_listed(registry)
        here.link(there, "eth0")
        here.ip("address add 10.1.0.2/24 dev eth0")
        there.ip("address add 10.1.0.1/24 dev eth0")
        await until_listed(registry, "10.1.0.1")
        async with rpcfw.connect(registry) as client:
            await until_answered(client)
            here.ip("address flush dev eth0", "address add 10.2.0.2/24 dev eth0")
            there.ip("address flush dev eth0", "address add 10.2.0.1/24 dev eth0")
            await until_listed(registry, "10.2.0.1")
            await until_answered(client)


async def late_and_changed_ipv6_addresses(here: Host, there: Host, registry: Registry) -> None:
    here.link(there, "eth0")
    async with there.serve(f"--listen tcp://[::]:7000 -r {ALL}?ttl_s=2"):
        await until_listed(registry)
        # These are unusable until duplicate address detection has finished.
        here.ip("address add fd00::2/64 dev eth0")
        there.ip("address add fd00::1/64 dev eth0")
        await until_listed(registry, "fd00::1")
        async with rpcfw.connect("zeroconf://[fd00::2]") as client:
            await until_answered(client)
        # DHCPv6 assigns addresses without a network prefix.
        here.ip("address flush dev eth0 scope global", "address add fd00::4/128 dev eth0 nodad")
        there.ip("address flush dev eth0 scope global", "address add fd00::3/128 dev eth0 nodad")
        await until_listed(registry, "fd00::3")


async def several_addresses_are_one_node(here: Host, there: Host, registry: Registry) -> None:
    here.link(there, "eth0")
    here.link(there, "eth1")
    for host, number in ((there, 1), (here, 2)):
        host.ip(f"address add 10.1.0.{number}/24 dev eth0", f"address add fd00::{number}/64 dev eth1 nodad")
        # As with Docker, both hosts have the same private address.
        host.ip("link add docker0 up type bridge", "address add 10.0.0.1/24 dev docker0")
    async with there.serve(f"--listen tcp://0.0.0.0:7000 --listen tcp://[::]:7000 -r {ALL}?ttl_s=1"):
        await until_listed(registry, "10.1.0.1")
        here.ip("link set eth0 down")
        await until_listed(registry, "fd00::1")
    await until_listed(registry)


async def advertised_address_on_a_late_interface(here: Host, there: Host, registry: Registry) -> None:
    here.link(there, "eth0")
    here.ip("address add 10.1.0.2/24 dev eth0")
    async with there.serve(f"--listen tcp://0.0.0.0:7000 --advertise tcp://10.1.0.1:7000 -r {ALL}?ttl_s=1"):
        there.ip("address add 10.1.0.1/24 dev eth0")
        await until_listed(registry, "10.1.0.1")


async def loopback_listeners_are_not_announced(here: Host, there: Host, registry: Registry) -> None:
    here.link(there, "eth0")
    here.ip("address add 10.1.0.2/24 dev eth0")
    there.ip("address add 10.1.0.1/24 dev eth0")
    warnings = logging.handlers.BufferingHandler(100)
    logging.getLogger("rpcfw").addHandler(warnings)
    async with rpcfw.serve(Sensor()) as server, rpcfw.register(server, ALL) as entered:
        assert not entered.registered.is_set()
    (warning,) = warnings.buffer
    assert "cannot reach a loopback address; listen on 0.0.0.0 with --listen" in warning.getMessage()
    async with there.serve(f"--listen localhost:7001 --listen 0.0.0.0:7000 -r {ALL}?ttl_s=1") as report:
        assert "not registered" not in report
        await until_listed(registry, "10.1.0.1")


async def wildcards_cover_the_addresses_of_the_registry(here: Host, there: Host, registry: Registry) -> None:
    here.link(there, "eth0")
    here.ip("address add 10.1.0.2/24 dev eth0", "address add fd00::2/64 dev eth0 nodad")
    while "fd00::2" not in registry.host_addresses():  # the kernel activates it in the background
        await asyncio.sleep(0.05)
    for listen, url, hosts in [
        ("tcp://0.0.0.0:0", "zeroconf://", ["127.0.0.1"]),
        ("tcp://[::]:0", "zeroconf://10.1.0.2", ["10.1.0.2"]),
        ("tcp://0.0.0.0:0", ALL, ["10.1.0.2"]),
        ("tcp://[::]:0", ALL, ["10.1.0.2", "fd00::2"]),
        ("tcp://[::]:0?ipv6only=1", ALL, ["fd00::2"]),
    ]:
        async with rpcfw.serve(Sensor(), listen=listen) as server, rpcfw.register(server, url) as entered:
            await entered.registered.wait()
            assert [entry.endpoint.host for entry in entered.registrations] == hosts, (listen, url)
            identities = {entry.endpoint.labels["wildcard"] for entry in entered.registrations}
            assert identities == {"127.0.0.1" if url == "zeroconf://" else "10.1.0.2"}
    # A new client on the server's own host also finds one node, from the answers to its first query alone.
    async with (
        rpcfw.serve(Sensor(), listen="tcp://[::]:0") as server,
        rpcfw.register(server, f"{ALL}?ttl_s=120"),
    ):
        await until_listed(registry, "10.1.0.2")


@rpcfw.service("plant.Sensor")
class LocalSensor:
    async def read(self) -> int:
        return 2


async def both_hosts_hash_a_server_alike(here: Host, there: Host, registry: Registry) -> None:
    here.link(there, "eth0")
    for host, number in ((there, 1), (here, 2)):
        host.ip(f"address add 192.168.1.{number}/24 dev eth0")
        host.ip("link add docker0 up type bridge", "address add 172.17.0.1/16 dev docker0")

    async def choices(url: str) -> list[int]:
        async with rpcfw.connect(*url.split(), balancer=IpHash()) as client:
            await client.ready(Sensor, nodes=2, timeout_s=TIMEOUT_S)
            callers = [{"x-forwarded-for": f"198.51.100.{number}"} for number in range(50)]
            return [await rpcfw.with_options(client.stub(Sensor), metadata=each).read() for each in callers]

    async with (
        there.serve(f"--listen tcp://0.0.0.0:7000 -r {ALL}?ttl_s=2"),
        rpcfw.serve(LocalSensor(), listen="tcp://0.0.0.0:7000") as server,
        rpcfw.register(server, f"{ALL}?ttl_s=2"),
    ):
        await until_listed(registry, "172.17.0.1", "192.168.1.1")
        # A client on a third host lists both servers at the addresses on eth0.
        assert await choices(ALL) == await choices("tcp://192.168.1.1:7000 tcp://192.168.1.2:7000")


SCENARIOS = {
    scenario.__name__: scenario
    for scenario in (
        late_interface_and_changed_addresses,
        late_and_changed_ipv6_addresses,
        several_addresses_are_one_node,
        advertised_address_on_a_late_interface,
        loopback_listeners_are_not_announced,
        wildcards_cover_the_addresses_of_the_registry,
        both_hosts_hash_a_server_alike,
    )
}


async def main(scenario: str, there: Host) -> None:
    # Periodic queries would hide a client that does not react to a change of its addresses.
    zeroconf.discovery._SECOND_QUERY_S = zeroconf.discovery._QUERY_INTERVAL_S = 1000.0
    registry = open_registry(ALL)
    try:
        await SCENARIOS[scenario](Host(os.getpid(), "self"), there, registry)
    finally:
        await registry.close()


if __name__ == "__main__":
    assert os.getpid() == 1, "this module reconfigures the network; run it through test_zeroconf_hosts.py"
    holder = ["unshare", "--net", "sh", "-c", "read pid _ </proc/self/stat; echo $pid; read _"]
    with subprocess.Popen(holder, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        outer_pid = other.stdout.readline().decode().strip()
        asyncio.run(main(sys.argv[1], Host(other.pid, outer_pid)))
