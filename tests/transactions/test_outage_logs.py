"""An outage that fails every message or saga logs a few lines, not one for each."""

import pytest

from rpcfw._core.text import repeats
from tests.transactions.shop import App, Order, eventually, raising
from tests.transactions.test_relay import NUMBERS, application


@pytest.fixture(autouse=True)
def one_line_in_a_long_period(monkeypatch):
    monkeypatch.setattr(repeats, "IN_FULL", 1)
    monkeypatch.setattr(repeats, "PERIOD_S", 1000)


def lines_with(caplog, text):
    return [message for message in caplog.messages if text in message and "more like this" not in message]


async def test_a_failing_sink_is_not_logged_for_each_message(file, caplog):
    failed = set()

    async def sink(number):
        failed.add(number)
        raise ConnectionError(f"cannot deliver {number}")

    async def have_all_failed():
        return len(failed) == 12

    async with application(file, NUMBERS, sink) as app:
        async with app.begin() as db:
            for number in range(12):
                await app.send(db, NUMBERS, number, key=str(number))
        await eventually(have_all_failed)
    assert len(lines_with(caplog, "will be retried")) == 1


async def test_a_failing_compensation_is_not_logged_for_each_saga(file, tmp_path, caplog):
    async with App(file, tmp_path) as app:
        app.service.hooks["refund"] = raising(ConnectionError("the bank is unreachable"))
        ids = []
        for _ in range(4):
            async with app.aborted() as id:
                ids.append(id)
                await app.stub.pay(Order(cents=1))

        async def have_all_failed():
            return all([(await app.transactions.status(id)).error for id in ids])

        await eventually(have_all_failed)
    assert len(lines_with(caplog, "will be retried")) in (1, 2)  # a method's first call has another traceback
    assert len(lines_with(caplog, "failed")) == 1
