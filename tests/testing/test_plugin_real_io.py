"""Tests that use `rpcfw_memory` on a real event loop, including the README's example with a real database."""

import pytest
from sqlalchemy import make_url

from tests.docs.pages import ROOT, blocks_of
from tests.examples.transactions.database_servers import Postgresql
from tests.registry.servers import owned
from tests.testing.test_plugin import INI, SERVICE

pytest_plugins = ["pytester"]
pytestmark = [
    pytest.mark.scenarios,
    pytest.mark.usefixtures("small_heap"),  # each pytest session collects garbage several times
]

(EXAMPLE,) = [block.text for block in blocks_of(ROOT / "README.md") if block.note == "test_app.py"]
APP = """
import rpcfw
from sqlalchemy import NullPool, literal, select
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

engine = create_async_engine({url!r}, poolclass=NullPool)

async def get_session():
    async with AsyncSession(engine) as session, session.begin():
        yield session

@rpcfw.service
class Greeter:
    async def hello(self, name: str, session: AsyncSession = rpcfw.Depends(get_session)) -> str:
        return await session.scalar(select(literal("Hello, ") + name + "!"))
"""


@pytest.fixture(
    params=[
        pytest.param("sqlite", marks=pytest.mark.slow),
        pytest.param("postgresql", marks=pytest.mark.integration),
    ]
)
async def url(request):
    if request.param == "sqlite":
        yield "sqlite+aiosqlite:///app.db"
        return
    with owned(Postgresql()) as server:
        await server.start()
        yield str(make_url(server.new_url()).set(drivername="postgresql+psycopg"))


def test_the_example_passes_and_virtual_time_fails_with_a_hint(pytester, url):
    virtual = EXAMPLE.replace("(rpcfw_memory)", "(rpcfw_memory, virtual_clock)")
    pytester.makepyfile(app=APP.format(url=url), test_app=EXAMPLE, test_virtual=virtual)
    disabled = ("-p", "no:asyncio", "-p", "no:anyio", "-p", "no:schemathesis")
    result = pytester.runpytest_subprocess("-v", *disabled, "--tb=short")
    result.assert_outcomes(passed=1, failed=1)
    result.stdout.fnmatch_lines(
        ["test_app.py::test_hello PASSED*", "E*'virtual_clock' forbids real I/O*remove that fixture*"]
    )


def run_strict(pytester, tests):
    """Run tests with pytest-asyncio in strict mode, which only runs marked tests."""
    pytester.makeini(INI.format(mode="strict"))
    pytester.makepyfile(test_it=f"{SERVICE}\n{tests}")
    return pytester.runpytest_inprocess()


def test_a_test_in_memory_runs_on_a_real_loop_if_no_other_plugin_runs_it(pytester):
    result = run_strict(
        pytester,
        """
import threading

@pytest.mark.parametrize("name", ["Ada", "Bob"])
async def test_it(rpcfw_memory, name):
    assert await asyncio.to_thread(threading.get_ident) != threading.get_ident()
    async with rpcfw_memory(Greeter()) as client:
        assert await client.stub(Greeter).hello(name) == "Hello, Ada!"

async def test_without_the_fixture(): pass
""",
    )
    result.assert_outcomes(passed=1, failed=2)
    result.stdout.fnmatch_lines(["E*'Hello, Bob!' == 'Hello, Ada!'", "async def functions are not*"])


@pytest.mark.parametrize(("mark", "fixture"), [("asyncio", "pytest_asyncio"), ("anyio", "pytest")])
def test_a_test_in_memory_shares_the_loop_of_another_plugins_fixtures(pytester, mark, fixture):
    result = run_strict(
        pytester,
        f"""
import pytest_asyncio

@pytest.fixture
def anyio_backend():
    return "asyncio"

@{fixture}.fixture
async def loop():
    yield asyncio.get_running_loop()

@pytest.mark.{mark}
async def test_it(rpcfw_memory, loop):
    assert loop is asyncio.get_running_loop()
""",
    )
    result.assert_outcomes(passed=1)
