"""The ID that a step receives, and the result that its attempts return."""

import asyncio

import pytest
from sqlalchemy import text

import rpcfw
from rpcfw import transactions as tx
from rpcfw.grpc import Grpc
from rpcfw.transactions._branches import branches_of
from rpcfw.transactions._store import new_id
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore
from tests.transactions.shop import App, Order, Shop


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["tcp", "grpc"])
async def test_every_id_reaches_a_step_and_its_undo_unchanged(file, tmp_path, caplog, scheme):
    async def note(_):
        seen.append(tx.current().id)

    async def start_another(_):
        with pytest.raises(RuntimeError, match="cannot start another"):
            await participant.saga().__aenter__()

    async def pay(_):
        await note(_)
        await start_another(_)
        if scheme == "tcp":  # servers of release 0.5.0 only read this key
            assert rpcfw.current_call().metadata["saga-id"] == tx.current().id

    seen = []
    service = Shop()
    service.hooks.update(pay=pay, refund=note, nested=start_another)
    participant = tx.Transactions("shop", SqlAlchemyStore(file))
    caller = tx.Transactions("orders", SqlAlchemyStore(f"sqlite:///{tmp_path}/orders.db"), lease_s=1000)
    async with participant.serve(service, protocols=[Grpc()], listen="tcp://127.0.0.1:0") as server, caller:
        async with participant.begin() as db:
            await db.execute(text("CREATE TABLE account (cents INTEGER)"))
        stub = caller.stub(Shop, f"{scheme}://127.0.0.1:{server.endpoint.port}")
        for id in "订单, ü", " space", "%41\\xfc", "🍵" * 200:
            with pytest.raises(KeyError):
                async with caller.saga(id=id):
                    await stub.pay(Order(cents=1))
                    await stub.nested()
                    raise KeyError
            await caller.wait(id)
            assert seen[-2:] == [id, id]
    assert "was aborted" not in caplog.text


@pytest.mark.parametrize("order", ["first ends first", "retry ends first", "confirmed in between"])
async def test_all_attempts_return_the_first_recorded_result(url, tmp_path, caplog, order):
    spent = []
    attempts = asyncio.Queue()

    @rpcfw.service
    class Points:
        @tx.reservation(external=True)
        async def hold(self) -> int:
            attempts.put_nowait(result := asyncio.Future())
            return await result

        @tx.confirm(hold)
        async def spend(self, result) -> None:
            spent.append(result)

        @tx.cancel(hold)
        async def release(self) -> None: ...

    async def start():
        return asyncio.ensure_future(points.hold()), await attempts.get()

    async def confirm():
        await client.stub(branches_of("Points")).act("1", branch, "Points/hold", "complete")

    branch = new_id()
    async with App(url, tmp_path, Points()) as app, rpcfw.connect(app.address) as client:
        points = client.stub(Points).with_options(
            metadata={"saga-id": "1", "saga-step": f"reservation {branch}"}
        )
        running = [await start()]
        async with app.transactions.begin() as db:  # as if its `timeout_s` had passed
            await db.execute(text("UPDATE rpcfw_steps SET busy_until = 0"))
        running.append(await start())
        if order != "first ends first":
            running.reverse()
        for number, (call, result) in enumerate(running, 1):
            result.set_result(number)
            assert await call == 1
            if order == "confirmed in between":
                await confirm()
        await confirm()
    assert spent == [1]
    assert "different results" in caplog.text
