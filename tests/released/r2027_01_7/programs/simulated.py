"""A cluster that crashes, parts and comes together again, in virtual time; its disks, schedules and checkers."""

import asyncio
import pathlib
import random

import rpcfw
from rpcfw.testing import (
    Conditions,
    Crashed,
    DeadlockError,
    Disk,
    Fault,
    History,
    Host,
    Latency,
    Nemesis,
    Operation,
    RealIOError,
    Schedule,
    SimFile,
    SimLoop,
    Simulation,
    check_kv,
    check_linearizable,
    check_list_append,
    current_host,
    random_schedule,
    run,
    shrink,
    simulate,
    unguarded,
)
from rpcfw.testing.timeline import as_html, as_text


@rpcfw.service
class Store:
    """Keeps a number for each key, on the disk of its host."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk

    @rpcfw.idempotent
    async def read(self, key: str) -> int | None:
        if not self._disk.exists(key):
            return None
        with self._disk.open(key, create=False) as file:
            return int(file.read() or b"-1")

    @rpcfw.idempotent
    async def write(self, key: str, value: int) -> None:
        with self._disk.open("new", create=True) as file:
            file.truncate(0)
            file.write(b"%d" % value)
            file.fsync()
        self._disk.rename("new", key)
        self._disk.fsync_dir()


async def serve(host: Host) -> None:
    async with rpcfw.serve(Store(host.disk), listen="tcp://0.0.0.0:7000") as server:
        await server.wait_closed()


async def hosts(simulation: Simulation) -> int | None:
    host = simulation.host("store", serve)
    assert simulation.hosts["store"] is host
    assert (host.name, host.is_up, host.crashes) == ("store", True, 0)
    here = current_host()
    assert here is not None
    assert here.name == "test"
    async with rpcfw.connect("tcp://store:7000", timeout_s=60.0) as client:
        store = client.stub(Store)
        await store.write("tea", 3)
        host.crash(torn=True, bit_rot=None)
        assert (host.is_up, host.crashes) == (False, 1)
        await asyncio.sleep(1.0)
        host.restart()
        assert await store.read("tea") == 3
        host.pause()
        host.resume()
        host.drift(1.01)
        assert host.true(host.local(5.0)) == 5.0
        assert await host.call(current) == "store"
        await host.stop()
        host.run(serve)
        return await store.read("tea")


async def current() -> str:
    host = current_host()
    return host.name if host is not None else ""


async def network(simulation: Simulation) -> None:
    simulation.host("store", serve)
    simulation.host("c1")
    far = Conditions(
        latency_s=Latency(median_s=0.080, sigma=0.2),
        bandwidth_bytes_s=10e6,
        loss=0.02,
        duplicate=0.1,
        reorder_s=0.01,
        segment_bytes=1000,
    )
    simulation.network.set("test", "store", far)
    async with rpcfw.connect("tcp://store:7000", timeout_s=2.0) as client:
        store = client.stub(Store)
        await store.write("tea", 3)
        simulation.partition("store", "test", one_way=True)
        try:
            await store.read("tea")
        except rpcfw.RpcError as error:
            assert error.code is rpcfw.Code.DEADLINE_EXCEEDED
        simulation.heal()
        simulation.partition(["store"], ["test", "c1"])
        simulation.heal(["store"], ["test", "c1"])
        simulation.slow("store", 2)
        simulation.slow("store", 1)
        simulation.lossy(0.0)
        simulation.drift("store", 1.1)
        simulation.pause("store")
        simulation.resume("store")
        await simulation.crash("store")
        await simulation.restart("store")
        assert await rpcfw.with_options(store, timeout_s=60.0).read("tea") == 3
    simulation.record("paid", "c1", text="order 7")
    assert simulation.elapsed_s > 2
    assert simulation.rng.random() < 1


def disks() -> None:
    disk = Disk(random.Random(1), fsync_lies=0.0, bit_rot=0.0)
    file = disk.open("log")
    assert isinstance(file, SimFile)
    file.write(b"tea")
    assert file.tell() == 3
    file.append(b" and milk")
    file.pwrite(b"T", offset=0)
    assert file.pread(3, 0) == b"Tea"
    file.seek(0)
    assert file.read(-1) == b"Tea and milk"
    file.truncate(size=3)
    file.fsync()
    assert (file.name, file.size, file.closed) == ("log", 3, False)
    file.close()
    disk.fsync_dir()
    assert (disk.listdir(), disk.exists("log")) == (["log"], True)
    disk.remove("log")
    assert (disk.fsync_lies, disk.bit_rot) == (0.0, 0.0)


BY_HAND = """
     1 s  crash      store          for 2 s
   4.5 s  partition  c1,c2 | store  for 10 s
     6 s  pause      store          for 0.8 s
     7 s  drift      c1             for 5 s     rate 1.1
"""


def schedules() -> None:
    schedule = Schedule.parse(BY_HAND)
    fault = schedule.faults[0]
    assert (fault.at_s, fault.kind, fault.lasts_s, fault.ends_s) == (1.0, "crash", 2.0, 3.0)
    assert fault.hosts == {"store"} or list(fault.hosts) == ["store"]
    assert Fault(at_s=fault.at_s, kind=fault.kind, targets=fault.targets, lasts_s=2.0, value=0.0) == fault
    assert Schedule.parse(str(schedule)) == schedule
    assert len(schedule) == 4
    drawn = random_schedule(
        random.Random(7), ["store"], 30.0, kinds=["crash", "pause", "slow"], mean_gap_s=3.0, at_most=1
    )
    assert {fault.kind for fault in drawn} <= {"crash", "pause", "slow"}
    smallest = shrink(schedule, lambda faults: any(fault.kind == "pause" for fault in faults), attempts=200)
    assert [fault.kind for fault in smallest] == ["pause"]


async def injected(simulation: Simulation) -> None:
    for name in ("store", "c1", "c2"):
        simulation.host(name, serve)
    await simulation.inject(Schedule.parse(BY_HAND))
    await Nemesis().run(simulation, Schedule())
    assert len(simulation.schedules) == 1
    assert "partition" in simulation.faults()


class Register:
    """A model of a single value, for `check_linearizable`."""

    def initial(self) -> object:
        return None

    def step(self, state: object, operation: Operation) -> tuple[bool, object]:
        if operation.op == "write":
            return True, operation.args[0]
        return operation.result == state or operation.status != "ok", state

    def only_reads(self, operation: Operation) -> bool:
        return operation.op == "read"


def histories() -> None:
    clock = iter(range(100))
    history = History(clock=lambda: float(next(clock)))
    history.begin("c1", "write", key="tea", args=(3,)).ok()
    history.begin("c2", "read", "tea").ok(3)
    history.begin("c1", "write", "tea", (4,)).fail(error="no")
    history.begin("c1", "write", "tea", (5,)).unknown()
    verdict = check_kv(history, max_configurations=1000)
    assert verdict
    assert (verdict.checked, verdict.counterexamples) == (4, ()) or not verdict.counterexamples
    history.save("history.jsonl")
    loaded = History.load(pathlib.Path("history.jsonl"))
    operation = loaded.operations[1]
    assert (operation.client, operation.op, operation.key, operation.result, operation.status) == (
        "c2",
        "read",
        "tea",
        3,
        "ok",
    )
    assert operation.called < operation.returned
    wrong = History(clock=lambda: 1.0)
    wrong.begin("c1", "read", "tea").ok(7)
    assert not check_kv(wrong)
    assert check_linearizable(loaded, Register(), max_configurations=1000)
    appended = History(lambda: 1.0)
    appended.begin("c1", "txn", args=[["append", "x", 1], ["r", "x", None]]).ok(
        [["append", "x", 1], ["r", "x", [1]]]
    )
    assert check_list_append(appended, strict=False)


async def misuse() -> None:
    import time

    with unguarded():
        time.monotonic()
    try:
        time.sleep(1.0)  # refused
    except RealIOError as error:
        assert isinstance(error, NotImplementedError)
    await asyncio.Event().wait()


def main() -> None:
    conditions = Conditions(latency_s=0.001)
    assert simulate(hosts, seed=1, permute=True, conditions=conditions, limit_s=3600.0) == 3
    simulate(network)
    simulate(injected)
    disks()
    schedules()
    histories()
    try:
        run(misuse, seed=1, permute=False, limit_s=None)
    except DeadlockError as error:
        assert "misuse" in str(error)
    simulation = Simulation(3, permute=True, conditions=None, limit_s=86_400.0, keep_events=1000)
    simulation.run(hosts)
    again = Simulation(3)
    again.run(hosts)
    assert simulation.seed == 3
    assert isinstance(simulation.loop, SimLoop)
    assert simulation.trace.digest() == again.trace.digest()
    assert "store" in as_text(simulation.trace, last=100)
    assert "<html" in as_html(simulation.trace, title="A crash")
    assert issubclass(Crashed, Exception)


if __name__ == "__main__":
    main()
