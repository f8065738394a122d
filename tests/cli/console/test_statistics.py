"""The statistics that a server provides to the console."""

import asyncio
import sys

import pytest

import rpcfw
from rpcfw.auth import Login, StaticTokens
from rpcfw.telemetry import Statistics
from rpcfw.telemetry.statistics import StatisticsService
from tests.cli.console.services import STATISTICS, Missing, Orders, Stock

APP_TOKEN = "application-0123456789"
APP = """
import rpcfw

@rpcfw.service("shop.Orders")
class Orders:
    async def ping(self) -> None: ...
"""
OBSERVED = f"""
from rpcfw.telemetry import Statistics

server = rpcfw.serve(Orders(), observers=[Statistics({STATISTICS!r})])
"""


def stub_of(client, interface, token):
    return rpcfw.with_options(client.stub(interface), metadata={"authorization": f"Bearer {token}"})


async def test_the_token_opens_the_statistics_and_nothing_else():
    login = Login(StaticTokens({APP_TOKEN: rpcfw.Principal("ada")}))
    async with (
        rpcfw.serve(Stock(), middleware=[login], observers=[Statistics(STATISTICS)]) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        for sku, error in (("tea", Missing), ("", rpcfw.RpcError)):
            with pytest.raises(error):
                await stub_of(client, Stock, APP_TOKEN).take(sku)
        for rejected in (
            client.stub(StatisticsService).read,
            stub_of(client, StatisticsService, APP_TOKEN).read,
            lambda: stub_of(client, Stock, STATISTICS).echo(1),
        ):
            with pytest.raises(rpcfw.RpcError) as raised:
                await rejected()
            assert raised.value.code is rpcfw.Code.UNAUTHENTICATED
        (report,) = await stub_of(client, StatisticsService, STATISTICS).read()
        assert [spec.name for spec in server.specs] == ["shop.Stock"]
    counts = {path: (totals.calls, totals.errors) for path, totals in report.incoming.items()}
    assert counts == {"shop.Stock/take": (2, 1), "shop.Stock/echo": (1, 1)}


def test_a_server_requires_one_strong_token():
    with pytest.raises(ValueError, match="requires a token"):
        rpcfw.serve(Stock(), observers=[Statistics()])
    with pytest.raises(ValueError, match="at least 16"):
        Statistics("")
    with pytest.raises(rpcfw.InterfaceError, match="only once"):
        rpcfw.serve(Stock(), observers=[Statistics(STATISTICS), Statistics(STATISTICS)])


@pytest.mark.long_cases
@pytest.mark.slow
@pytest.mark.parametrize("in_code", [False, True], ids=["option", "code"])
async def test_any_worker_reports_the_calls_of_all_workers(tmp_path, in_code):
    (tmp_path / "token").write_text(STATISTICS)
    (tmp_path / "app.py").write_text(APP + OBSERVED if in_code else APP)
    options = [
        "-w",
        "2",
        "-l",
        "tcp://127.0.0.1:0",
        *([] if in_code else ["--statistics-token-file", "token"]),
    ]
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "rpcfw", "run", "app.py", *options, cwd=tmp_path, stdout=asyncio.subprocess.PIPE
    )
    try:
        async with asyncio.timeout(60):
            for _ in range(2):
                address = (await process.stdout.readline()).decode().split(" at ")[1].split()[0]
            for _ in range(20):
                async with rpcfw.connect(address) as client:
                    await client.stub(Orders).ping()
            async with rpcfw.connect(address) as client:
                reports = [None]
                while None in reports:  # a busy worker can miss a request
                    reports = await stub_of(client, StatisticsService, STATISTICS).read()
    finally:
        process.terminate()
        await process.communicate()
    assert len({report.process for report in reports}) == 2
    assert sum(totals.calls for report in reports for totals in report.incoming.values()) == 20
