"""Dates arrive during and after a test that freezes time before rpcfw has imported its modules."""

import subprocess
import sys

import pytest

PROGRAM = """
import asyncio, dataclasses, datetime
from freezegun import freeze_time

async def calls():
    import rpcfw

    @rpcfw.service
    class Diary:
        async def echo(self, visit: Visit) -> Visit:
            return visit

        async def now(self) -> datetime.datetime:
            return datetime.datetime.now(datetime.UTC)

    visit = Visit(datetime.datetime.now(datetime.UTC), datetime.date.today())
    async with rpcfw.serve(Diary(), protocols=[rpcfw.grpc.Grpc()]) as server:
        for url in str(server.endpoint), f"{{server.endpoint}}?protocol=grpc":
            async with rpcfw.connect(url) as client:
                assert await client.stub(Diary).echo(visit) == visit
                assert await client.stub(Diary).now() >= visit.at
    return visit.day.year

Visit = dataclasses.make_dataclass("Visit", [("at", datetime.datetime), ("day", datetime.date)])

{before}
with freeze_time("2020-01-01", real_asyncio=True):
    assert asyncio.run(calls()) == 2020
assert asyncio.run(calls()) > 2020
"""


@pytest.mark.slow
@pytest.mark.parametrize("before", ["import rpcfw", ""])
def test_dates_arrive_during_and_after_frozen_time(before):
    program = PROGRAM.format(before=before)
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


LATE_ANNOTATIONS = """
import asyncio, dataclasses, typing, rpcfw
from datetime import date
from freezegun import freeze_time

@dataclasses.dataclass
class Visit:
    day: date | None

@rpcfw.service
class Diary(typing.Protocol):
    async def echo(self, visit: Visit, days: list[date]) -> Visit: ...

class Calendar(Diary):
    async def echo(self, visit: Visit, days: list[date]) -> Visit:
        return visit

async def call():
    visit = Visit(date.today())
    async with rpcfw.serve(Calendar()) as server, rpcfw.connect(server.endpoint) as client:
        assert await client.stub(Diary).echo(visit, [date.today()]) == visit

with freeze_time("2020-01-01", real_asyncio=True):
    asyncio.run(call())
asyncio.run(call())
"""


@pytest.mark.slow
@pytest.mark.parametrize("future", ["", "from __future__ import annotations"], ids=["native", "future"])
def test_annotations_that_are_read_in_frozen_time_have_the_real_classes(future):
    program = future + LATE_ANNOTATIONS
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
