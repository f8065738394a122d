"""Follow-ups when the server of their step is down."""

from tests.transactions.shop import eventually
from tests.transactions.test_shards import coordinator, crash_after_a_step, finished, participant, pinned


async def test_a_replica_of_release_0_3_can_confirm_a_reservation(tmp_path):
    def old_replies(handler):
        async def call(call):
            result = await handler(call)
            return "" if call.method.name == "act" else result

        return call

    a, replica = (
        participant(tmp_path, "a"),
        participant(tmp_path, "b", "a", server={"middleware": [old_replies]}),
    )
    app, stub = coordinator(tmp_path, [a, replica])
    async with a, replica, app:
        async with app.saga() as id:
            await pinned(stub, a).hold(1)
            await a.server.drain()
        await finished(app, id)
        assert replica.service.events == ["keep"]


async def test_a_follow_up_does_not_wait_for_a_server_that_is_known_to_be_down(tmp_path):
    async with participant(tmp_path, "a") as a:
        await crash_after_a_step(tmp_path, a)
    app, _ = coordinator(tmp_path, [a, b := participant(tmp_path, "b")], wait_for_ready=True)

    async def is_skipped():
        return (await app.status("order")).error.endswith(f"{a.address} cannot be reached")

    async with b, app:
        assert await eventually(is_skipped)
