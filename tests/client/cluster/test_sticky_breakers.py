"""An open method breaker does not cost a session its node."""

import rpcfw
from rpcfw import Endpoint
from rpcfw.balancer import by_metadata
from rpcfw.router import ByTag, Sticky
from tests.client.cluster.fleet import Desk, Fleet, shares
from tests.client.cluster.test_fallbacks import BREAKER, fail_twice, sticky
from tests.client.cluster.test_priorities import Ranked
from tests.support.virtual_time import virtual_time


@virtual_time
async def test_a_new_session_ignores_a_node_that_an_earlier_router_excludes():
    async with Fleet() as fleet:
        await fleet.open("b", "c")
        await fleet.start("a")
        await fleet.enlist("a", tag="blue")
        cluster = {"routers": [ByTag(), Sticky(by_metadata("session"))], "method_breaker": BREAKER}
        stub = fleet.connect(cluster=cluster, retry=None).stub(Desk)
        await fail_twice(stub.with_options(metadata={"tag": "blue"}), fleet.desks["a"])
        for session in range(40):
            assert len(await shares(stub.with_options(metadata={"session": str(session)}), 4)) == 1


@virtual_time
async def test_a_session_returns_from_a_standby_node_to_its_own():
    async with Fleet() as fleet:
        await fleet.start("a", "b", "c")
        registry = Ranked((Endpoint("mem", "a"), 1), (Endpoint("mem", "b"), 1), (Endpoint("mem", "c"), 2))
        cluster = rpcfw.ClusterOptions(routers=[sticky()], method_breaker=BREAKER)
        async with rpcfw.connect(
            registry, transports=fleet.harness.transports, cluster=cluster, retry=None
        ) as client:
            stub = client.stub(Desk)
            home = await stub.other()
            await fail_twice(stub, fleet.desks[home])
            await fail_twice(stub, fleet.desks[await stub.who()])
            for _ in range(20):
                assert await stub.who() == "c"
                assert await stub.other() == home
