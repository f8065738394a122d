"""Replaces three `rpcfw run` processes under load, each in its own network namespace, and prints the call counts.

test_cluster.py runs this module in new user, network, mount and PID namespaces, which vanish when it exits.
"""

import asyncio
import collections
import json
import os
import subprocess
import sys

import rpcfw
from tests.registry.kubernetes.cluster import endpoint_slice, pod, running_cluster, until

APP = """
import asyncio, os, rpcfw

@rpcfw.service("Greeter")
class Greeter:
    async def hello(self) -> str:
        await asyncio.sleep(0.02)
        return os.environ["POD"]
"""


@rpcfw.service("Greeter")
class Greeter:
    async def hello(self) -> str: ...  # not idempotent, so a lost call is not retried


def ip(*commands):
    subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)


def start_pod(number, folder):
    address = f"10.1.0.{number}"
    script = (
        'echo; read _; ip address add "$POD/24" dev eth0 && ip link set eth0 up && '
        'exec "$0" -m rpcfw run app.py --listen tcp://0.0.0.0:7000 >&2'
    )
    process = subprocess.Popen(
        ["unshare", "--net", "sh", "-c", script, sys.executable],
        cwd=folder,
        env={**os.environ, "POD": address},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    process.stdout.readline()  # the namespace exists
    ip(f"link add pod{number} up master pods type veth peer name eth0 netns {process.pid}")
    process.stdin.close()
    process.stdout.close()
    return address, process


async def listening(address):
    async with rpcfw.connect(f"tcp://{address}:7000", wait_for_ready=True) as client:
        await rpcfw.with_options(client.stub(Greeter), timeout_s=60).hello()


async def roll(cluster, processes):
    addresses, listed = [*processes], {}
    answers, errors, finished = collections.Counter(), [], asyncio.Event()

    async def publish(address, **conditions):
        listed[address] = pod(address, **conditions) if conditions else None
        await cluster.put(endpoint_slice("greeter-1", [*filter(None, listed.values())]))

    async def load(greeter):
        while not finished.is_set():
            try:
                answers[await greeter.hello()] += 1
            except rpcfw.RpcError as error:
                errors.append(str(error))
                await asyncio.sleep(0.1)

    for address in addresses:
        await listening(address)
    for address in addresses[:3]:
        await publish(address, ready=True)
    async with rpcfw.connect(cluster.url()) as client, asyncio.TaskGroup() as group:
        await client.ready(Greeter, nodes=3)
        for _ in range(32):
            group.create_task(load(client.stub(Greeter)))
        await until(lambda: len(answers) == 3)
        for old, new in zip(addresses[:3], addresses[3:], strict=True):
            await publish(new, ready=True)
            await until(lambda new=new: answers[new] > 20)
            if old == addresses[0]:  # the signal and the update can arrive in either order
                processes[old].terminate()
            await publish(old, ready=False, serving=True, terminating=True)
            if old == addresses[2]:
                await publish(old, ready=False, serving=False, terminating=True)
            if old != addresses[0]:
                processes[old].terminate()
            assert await asyncio.to_thread(processes[old].wait, 60) == 0
            await publish(old)
        await until(lambda: len(client.nodes) == 3)
        finished.set()
        nodes = sorted(node.address for node in client.nodes)
    print(json.dumps({"answers": answers, "errors": errors, "nodes": nodes}))


if __name__ == "__main__":
    assert os.getpid() == 1, "run this module through test_cluster.py, which isolates it"
    os.environ["PATH"] += ":/usr/sbin"
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", "/dev/shm"], check=True)
    ip(
        "link set lo up",
        "link add pods up address 02:00:00:00:00:01 type bridge",
        "address add 10.1.0.1/24 dev pods",
    )
    with running_cluster() as server:
        (server.folder / "app.py").write_text(APP)
        asyncio.run(roll(server, dict(start_pod(number, server.folder) for number in range(2, 8))))
