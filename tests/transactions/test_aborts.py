"""The reason in the status of an aborted saga, and outages before a saga starts."""

import asyncio
import contextlib
import json

import pytest

import rpcfw
from rpcfw import Code
from rpcfw import transactions as tx
from rpcfw._cli.commands.transactions import show
from rpcfw._core.failures.public import with_advice
from rpcfw.errors import Origin
from rpcfw.testing.memory import in_memory
from rpcfw.transactions._context import current_block
from rpcfw.transactions.coordinator.machine import Expire
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore
from tests.transactions.shop import App, Declined, Order, raising

pytestmark = pytest.mark.scenarios

ORDER = Order(cents=30)
SEE_LOG = "; see the server's log for details"


class Unprintable(rpcfw.ServiceError):
    def __str__(self):
        raise ValueError


async def reason_of(app, id):
    reason = (await app.wait(id)).abort_reason
    return reason and (reason.step, reason.code, reason.message)


async def test_the_first_failed_step_is_the_reason(url, tmp_path):
    async with App(url, tmp_path) as app:
        app.service.hooks["pay"] = raising(rpcfw.RpcError(Code.NOT_FOUND, "没有 account"))
        async with app.aborted(id="caught"):
            await app.stub.hold(5)
            with contextlib.suppress(rpcfw.RpcError):
                await app.stub.pay(ORDER)
        assert await reason_of(app, "caught") == ("Shop/pay", "NOT_FOUND", "没有 account")
        assert (await app.value("SELECT state FROM rpcfw_transactions")).isascii()
        async with app.saga(id="caught", retry_aborted=True):
            pass
        assert await reason_of(app, "caught") is None


async def test_show_prints_the_reason(file, tmp_path, capsys):
    async with App(file, tmp_path) as app:
        app.service.hooks["pay"] = raising(Declined())
        with pytest.raises(Declined):
            async with app.saga(id="order"), app.saga():
                await app.stub.pay(ORDER)
        assert (await app.wait("order")).error == ""
    await asyncio.to_thread(show, "order", file)
    assert "Aborted at Shop/pay: UNKNOWN: Declined\n" in capsys.readouterr().out
    await asyncio.to_thread(show, "order", file, as_json=True)
    shown = json.loads(capsys.readouterr().out)
    assert shown["abort_reason"] == {"step": "Shop/pay", "code": "UNKNOWN", "message": "Declined"}


async def test_a_reason_only_has_the_public_message(file, tmp_path):
    lost = rpcfw.RpcError(Code.UNAVAILABLE, "secret", origin=Origin.CONNECTION)
    cases = [
        (KeyError("secret"), "UNKNOWN", f"KeyError{SEE_LOG}"),
        (lost, "UNAVAILABLE", f"a downstream call failed{SEE_LOG}"),
        (with_advice(rpcfw.RpcError(Code.INTERNAL, "no"), "secret"), "INTERNAL", "no"),
        (rpcfw.RpcError(Code.INTERNAL, "\x1b\ud800" + "a" * 2000), "INTERNAL", "??" + "a" * 998),
        (tx.AlreadyStarted("a", "open"), "ALREADY_EXISTS", "AlreadyStarted: id='a', outcome='open'"),
        (Unprintable(), "UNKNOWN", f"Unprintable{SEE_LOG}"),
        (asyncio.CancelledError(), "CANCELLED", "it was cancelled"),
    ]
    async with App(file, tmp_path) as app:
        for error, code, message in cases:
            with pytest.raises((type(error), tx.Aborted)):
                async with app.saga() as id:
                    raise error
            assert await reason_of(app, id) == ("", code, message)


async def test_an_interrupted_step_is_named(file, tmp_path):
    async def expire(_):
        limit.reschedule(0)
        await asyncio.Future()

    async with App(file, tmp_path) as app:
        app.service.hooks["pay"] = expire
        with pytest.raises(TimeoutError):
            async with app.saga(id="order"), asyncio.timeout(None) as limit:
                await app.stub.pay(ORDER)
        assert await reason_of(app, "order") == ("Shop/pay", "DEADLINE_EXCEEDED", "it timed out")


@pytest.mark.both_loops
async def test_a_timeout_is_the_reason_whichever_timer_fires_first(file, tmp_path):
    async with App(file, tmp_path) as app:
        with pytest.raises(tx.Aborted):
            async with app.saga(id="block", timeout_s=1e-6):
                await asyncio.Future()
        async with app.aborted(id="coordinator"):
            await current_block.get().post(Expire())
        for id in "block", "coordinator":
            assert await reason_of(app, id) == ("", "DEADLINE_EXCEEDED", "it timed out")


async def test_an_adopted_saga_blames_its_process(file):
    first = await tx.Transactions("shop", SqlAlchemyStore(file)).__aenter__()
    with contextlib.suppress(KeyError):
        async with first.saga(id="order", timeout_s=1000):
            await first.__aexit__()
            raise KeyError
    async with tx.Transactions("shop", SqlAlchemyStore(file)) as second:
        assert await reason_of(second, "order") == (
            "",
            "UNAVAILABLE",
            "its process stopped or lost its lease",
        )


@pytest.mark.parametrize("failing", ["claim", "read", "restart"])
async def test_an_outage_while_the_id_is_stored_is_unavailable(file, tmp_path, monkeypatch, caplog, failing):
    async def fail(*_):
        raise OSError("secret host")

    async with App(file, tmp_path) as app:
        async with app.aborted(id="order"):
            pass
        await app.wait("order")
        monkeypatch.setattr(app.transactions._instance.log, failing, fail)
        with pytest.raises(rpcfw.RpcError, match="UNAVAILABLE") as caught:
            async with app.saga(id="order", retry_aborted=True):
                pytest.fail("the block must not run")
    assert isinstance(caught.value.__cause__, OSError)
    assert "secret host" not in str(caught.value)
    assert "secret host" in caplog.text


async def test_a_reason_hides_the_private_message_of_a_step(file, tmp_path):
    cases = [
        (Code.INTERNAL, "internal server error"),
        (Code.UNKNOWN, "internal server error"),
        (Code.UNAUTHENTICATED, "the credentials are missing or invalid"),
    ]
    async with App(file, tmp_path) as app:
        for code, message in cases:
            app.service.hooks["pay"] = raising(rpcfw.RpcError(code, "secret"))
            with pytest.raises(tx.Aborted) as caught:
                async with app.saga() as id:
                    await app.stub.pay(ORDER)
            assert caught.value.cause == f"{code.name}: {message}"
            assert "secret" in str(caught.value.__cause__)
            assert await reason_of(app, id) == ("Shop/pay", code.name, message)
        app.service.hooks["pay"] = raising(KeyError("secret"))
        with pytest.raises(tx.Aborted):
            async with app.saga() as id:
                await app.stub.pay(ORDER)
        _, _, message = await reason_of(app, id)
        assert message == "Shop/pay failed with KeyError; see the server's log for the traceback"


async def test_the_wording_of_an_error_does_not_make_it_public(file, tmp_path):
    async with App(file, tmp_path) as app:
        error = rpcfw.RpcError(Code.UNKNOWN, "secret; see the server's log for the traceback")
        app.service.hooks["pay"] = raising(error)
        with pytest.raises(tx.Aborted):
            async with app.saga() as id:
                await app.stub.pay(ORDER)
        assert await reason_of(app, id) == ("Shop/pay", "UNKNOWN", "internal server error")


class Blocked(rpcfw.ServiceError):
    card: str


@pytest.mark.parametrize(
    ("raises", "message"), [([], f"Blocked{SEE_LOG}"), ([Blocked], "Blocked: card='4111'")]
)
async def test_a_reason_only_has_the_fields_of_a_declared_error(file, tmp_path, raises, message):
    @rpcfw.service
    class Checkout:
        @rpcfw.method(raises=raises)
        async def buy(self) -> None:
            with contextlib.suppress(Blocked):
                async with app.saga(id="order"):
                    raise Blocked("4111")

    async with App(file, tmp_path) as app, in_memory(Checkout()) as client:
        await client.stub(Checkout).buy()
        assert await reason_of(app, "order") == ("", "UNKNOWN", message)
