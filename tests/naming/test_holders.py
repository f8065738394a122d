"""A name has at most one holder, whatever happens to servers and registries."""

import asyncio
import contextlib

import pytest

import rpcfw
from rpcfw import Code, RpcError, naming
from rpcfw.testing import simulate
from tests.naming.places import QUIET, Shop, member_of, serve_names
from tests.seed import SEED

# Lost names and unreachable registries are logged.
pytestmark = [pytest.mark.scenarios, pytest.mark.usefixtures("caplog")]

LEASE_S = 3.0
KINDS = {"one": 1, "several": 2, "replicated": 3}
every_kind = pytest.mark.parametrize("kind", KINDS)
both_ways = pytest.mark.parametrize("how", [naming.bind, naming.rebind])


class Site:
    """Simulated registries, and the servers that bind names in them.

    Attributes:
        bindings: the binding that each server has entered, by host.
    """

    def __init__(self, simulation, kind):
        self.simulation = simulation
        self.registries = [f"names{number}" for number in range(1, KINDS[kind] + 1)]
        self.url = f"rpcfw://{','.join(self.registries)}"
        self.bindings, self.servers = {}, {}
        member = member_of(self.registries, lease_s=LEASE_S)
        for name in self.registries:
            simulation.host(
                name, member if kind == "replicated" else lambda host: serve_names(host, lease_s=LEASE_S)
            )

    @contextlib.asynccontextmanager
    async def holding(self, host, server, how, name):
        async with how(f"{self.url}/{name}", server) as self.bindings[host]:
            try:
                yield self.bindings[host]
            finally:
                del self.bindings[host]

    async def start(self, host, how, name="oven"):
        """Start a server that enters one binding, and wait until it has."""

        async def main(_):
            async with serving(host) as server, self.holding(host, server, how, name):
                self.servers[host] = server
                await server.wait_closed()

        started = self.simulation.host(host, main)
        while host not in self.bindings:
            await asyncio.sleep(0.05)
        return started

    async def drain(self, host):
        self.simulation.hosts[host].call(self.servers[host].drain)
        await asyncio.sleep(0.5)

    def believers(self, name="oven"):
        return [host for host, binding in self.bindings.items() if binding.name == name and not binding.lost]

    async def reached(self, name="oven"):
        """Return the host that a lookup reaches, in a list that is empty if the name is not bound."""
        try:
            async with naming.lookup(f"{self.url}/{name}", Shop) as shop:
                return [await shop.who()]
        except RpcError as error:
            if error.code is not Code.NOT_FOUND:
                raise
            return []


def serving(host):
    return rpcfw.serve(Shop(host), listen=f"tcp://{host}:7000", limits=QUIET)


def at_site(kind, scenario, seed=SEED):
    async def main(simulation):
        site = Site(simulation, kind)
        await asyncio.sleep(2 * LEASE_S)
        return await scenario(site)

    return simulate(main, seed=seed)


@every_kind
@both_ways
@pytest.mark.parametrize("successor", [naming.bind, naming.rebind])
def test_a_woken_server_loses_a_name_that_another_has_taken(kind, how, successor, caplog):
    async def scenario(site):
        old = await site.start("old", how)
        old.pause()
        await asyncio.sleep(2 * LEASE_S)
        await site.start("new", successor)
        old.resume()
        await asyncio.sleep(LEASE_S)
        assert site.believers() == await site.reached() == ["new"]
        assert "tcp://new:7000" in site.bindings["old"].lost
        assert caplog.messages.count(site.bindings["old"].lost) == 1
        await site.drain("new")
        await asyncio.sleep(LEASE_S)
        assert await site.reached() == []

    at_site(kind, scenario)


@every_kind
@both_ways
def test_a_server_gets_a_free_name_back_after_a_pause_and_after_an_outage(kind, how):
    async def scenario(site):
        only = await site.start("only", how)
        only.pause()
        await asyncio.sleep(2 * LEASE_S)
        only.resume()
        await asyncio.sleep(LEASE_S)
        assert site.believers() == await site.reached() == ["only"]
        for registry in site.registries:
            await site.simulation.crash(registry)
        await asyncio.sleep(2 * LEASE_S)
        for registry in site.registries:
            await site.simulation.restart(registry)
        await asyncio.sleep(3 * LEASE_S)
        assert site.believers() == await site.reached() == ["only"]

    at_site(kind, scenario)


@both_ways
def test_a_restarted_registry_gives_a_name_to_the_first_server_that_asks(how):
    async def scenario(site):
        await site.start("old", how)
        await asyncio.sleep(LEASE_S)
        site.simulation.partition("old", "names1")
        await site.simulation.crash("names1")
        await site.simulation.restart("names1")
        await site.start("new", naming.bind)
        site.simulation.heal()
        await asyncio.sleep(3 * LEASE_S)
        assert site.believers() == await site.reached() == ["new"]

    at_site("one", scenario)


async def start_standby(site):
    """Start a server that calls `bind` until it has the name. Return the list of its errors."""
    errors = []

    async def main(_):
        async with serving("standby") as server:
            while True:
                try:
                    async with site.holding("standby", server, naming.bind, "oven"):
                        await server.wait_closed()
                except RpcError as error:
                    errors.append(error)
                await asyncio.sleep(0.1)

    site.simulation.host("standby", main)
    await asyncio.sleep(0.5)
    return errors


async def restart_registries(site):
    for registry in site.registries:
        await site.simulation.crash(registry)
    await asyncio.sleep(1)
    for registry in site.registries:
        await site.simulation.restart(registry)


@every_kind
def test_a_standby_leaves_the_name_to_a_holder_that_reaches_a_restarted_registry_later(kind):
    async def scenario(site):
        await site.start("primary", naming.bind)
        errors = await start_standby(site)
        site.simulation.partition("primary", site.registries)
        await restart_registries(site)
        await asyncio.sleep(0.6)
        site.simulation.heal()
        await asyncio.sleep(3 * LEASE_S)
        assert site.believers() == await site.reached() == ["primary"]
        assert {error.code for error in errors} == {Code.ALREADY_EXISTS}

    at_site(kind, scenario)


@every_kind
def test_a_standby_takes_the_name_after_a_lease_if_the_holder_has_died_with_the_registry(kind):
    async def scenario(site):
        (await site.start("primary", naming.bind)).crash()
        await start_standby(site)
        await restart_registries(site)
        await asyncio.sleep(3 * LEASE_S)
        assert await site.reached() == ["standby"]

    at_site(kind, scenario)


def test_a_restarted_registry_does_not_delay_a_standby_while_another_knows_that_the_name_is_free():
    async def scenario(site):
        await site.start("primary", naming.bind)
        await start_standby(site)
        await site.simulation.crash("names1")
        await site.simulation.restart("names1")
        site.simulation.partition("primary", "names1")
        await site.drain("primary")
        await asyncio.sleep(LEASE_S / 3)
        assert "standby" in site.believers()

    at_site("several", scenario)


def test_a_standby_takes_a_released_name_from_a_registry_that_is_settling_but_knew_the_holder():
    async def scenario(site):
        await restart_registries(site)
        await site.start("primary", naming.bind)
        await start_standby(site)
        await site.drain("primary")
        assert await site.reached() == ["standby"]

    at_site("one", scenario)


def test_rebind_takes_a_name_that_is_withheld_from_a_standby():
    async def scenario(site):
        url, target = f"{site.url}/oven", ("tcp://standby:7000", Shop)
        (await site.start("primary", naming.bind)).crash()
        with pytest.raises(RpcError, match="already bound"):
            await naming.bind(url, *target).__aenter__()
        await restart_registries(site)
        with pytest.raises(RpcError, match=r"before rpcfw://names1:7400 restarted.* use rebind"):
            await naming.bind(url, *target).__aenter__()
        async with naming.rebind(url, *target):
            assert list(await naming.names(site.url)) == ["oven"]

    at_site("one", scenario)


async def test_a_conflict_within_one_process_does_not_affect_its_next_registry():
    listen = "tcp://127.0.0.1:0"
    for _ in range(2):
        async with naming.serve(listen) as registry:
            listen = registry.endpoint
            url = f"rpcfw://127.0.0.1:{listen.port}/oven"
            async with naming.bind(url, "tcp://first:7000", Shop):
                with pytest.raises(RpcError, match="already bound"):
                    await naming.bind(url, "tcp://second:7000", Shop).__aenter__()


@pytest.mark.parametrize("seed", range(4))
def test_a_rebind_outlasts_a_registry_that_restarts_before_the_old_holder_is_told(seed):
    async def scenario(site):
        await site.start("old", naming.bind)
        await site.start("new", naming.rebind)
        await site.simulation.hosts["names1"].stop()
        await site.simulation.restart("names1")
        await asyncio.sleep(2 * LEASE_S)
        assert site.believers() == await site.reached() == ["new"]

    at_site("one", scenario, seed)


@both_ways
def test_a_stale_name_in_a_woken_registry_does_not_end_a_binding(how):
    async def scenario(site):
        old = await site.start("old", naming.bind)
        site.simulation.pause("names1")
        old.crash()
        del site.bindings["old"]
        await asyncio.sleep(2 * LEASE_S)
        await site.start("new", how)
        await asyncio.sleep(LEASE_S)
        site.simulation.resume("names1")
        await asyncio.sleep(6 * LEASE_S)
        assert site.believers() == await site.reached() == ["new"]

    at_site("several", scenario)


@pytest.mark.parametrize(("how", "winner"), [(naming.bind, "old"), (naming.rebind, "new")])
def test_one_server_keeps_a_name_that_two_separated_registries_have_given_out(how, winner):
    async def scenario(site):
        await site.start("old", naming.bind)
        site.simulation.host("new")
        site.simulation.partition(["old", "names1"], ["new", "names2"])
        await asyncio.sleep(2 * LEASE_S)
        await site.start("new", how)
        await asyncio.sleep(2 * LEASE_S)
        site.simulation.heal()
        await asyncio.sleep(8 * LEASE_S)
        assert site.believers() == await site.reached() == [winner]

    at_site("several", scenario)


def test_a_failed_bind_leaves_nothing_in_a_second_registry():
    async def scenario(site):
        async with serving("holder") as holder, naming.bind("rpcfw://names2/oven", holder):
            for _ in range(10):
                with pytest.raises(RpcError, match="already bound"):
                    async with naming.bind(f"{site.url}/oven", "tcp://failed:7000", Shop):
                        pass
                await asyncio.sleep(0.1)
                assert await naming.names("rpcfw://names1") == {}

    async def on_a_host(site):
        await site.simulation.host("holder").call(lambda: scenario(site))

    at_site("several", on_a_host)


class Storm:
    """Servers compete for names, while they and the registries are paused, cut off and restarted."""

    SERVERS = "a", "b", "c", "d"
    NAMES = "oven", "till"

    def __init__(self, site):
        self.site, self.simulation, self.rng = site, site.simulation, site.simulation.rng
        self.is_over = False

    async def compete(self, host):
        async with serving(host.name) as server:
            while not self.is_over:
                how, name = self.rng.choice([naming.bind, naming.rebind]), self.rng.choice(self.NAMES)
                with contextlib.suppress(RpcError):
                    async with self.site.holding(host.name, server, how, name):
                        await asyncio.sleep(self.rng.uniform(0, 10 * LEASE_S))
                        if self.is_over:
                            await server.wait_closed()
                await asyncio.sleep(self.rng.uniform(0, LEASE_S))
            await server.wait_closed()

    async def disturb(self, name):
        """Give one host a few faults, each of which may outlast a lease."""
        host = self.simulation.hosts[name]
        for _ in range(self.rng.randint(0, 3)):
            await asyncio.sleep(self.rng.uniform(0, 2 * LEASE_S))
            fault, lasts_s = self.rng.choice(["pause", "cut", "crash"]), self.rng.uniform(0, 3 * LEASE_S)
            others = [each for each in (*self.SERVERS, *self.site.registries) if each != name]
            others = self.rng.sample(others, self.rng.randint(1, len(others)))
            if fault == "pause":
                host.pause()
                await asyncio.sleep(lasts_s)
                host.resume()
            elif fault == "cut":
                self.simulation.partition(name, others)
                await asyncio.sleep(lasts_s)
                self.simulation.heal(name, others)
            else:
                host.crash()
                self.site.bindings.pop(name, None)
                await asyncio.sleep(lasts_s)
                host.restart()

    async def run(self):
        site = self.site
        for name in self.SERVERS:
            self.simulation.host(name, self.compete)
        async with contextlib.AsyncExitStack() as stack:
            followers = {}
            for name in self.NAMES:
                followers[name] = await stack.enter_async_context(rpcfw.connect(f"{site.url}/{name}"))
                followers[name].watch(Shop)
            await asyncio.gather(*map(self.disturb, (*self.SERVERS, *site.registries)))
            self.is_over = True
            await asyncio.sleep(10 * LEASE_S)
            for name, follower in followers.items():
                believers = site.believers(name)
                assert len(believers) <= 1
                assert await site.reached(name) == believers
                if believers:
                    assert [await follower.stub(Shop).who()] == believers


def storm(kind, seed):
    at_site(kind, lambda site: Storm(site).run(), seed)


@every_kind
@pytest.mark.parametrize(
    "seed", [*range(3), *(pytest.param(n, marks=pytest.mark.long) for n in range(3, 30))]
)
def test_after_any_faults_at_most_one_server_holds_a_name_and_lookups_reach_it(kind, seed):
    storm(kind, SEED + seed)
