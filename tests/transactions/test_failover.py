"""Follow-ups when the server of their step is down."""

from tests.transactions.shop import eventually
from tests.transactions.test_shards import coordinator, crash_after_a_step, participant


async def test_a_follow_up_does_not_wait_for_a_server_that_is_known_to_be_down(tmp_path):
    async with participant(tmp_path, "a") as a:
        await crash_after_a_step(tmp_path, a)
    app, _ = coordinator(tmp_path, [a, b := participant(tmp_path, "b")], wait_for_ready=True)

    async def is_skipped():
        return (await app.status("order")).error.endswith(f"{a.address} cannot be reached")

    async with b, app:
        assert await eventually(is_skipped)
