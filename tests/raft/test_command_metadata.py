"""A command that reads the call's metadata fails, on every member and in every replay."""

import asyncio
import inspect
import logging
from pathlib import Path
from unittest import mock

import pytest

import rpcfw
from rpcfw import raft
from rpcfw.raft.services.command_context import DENIES_METADATA
from rpcfw.telemetry import AccessLog
from tests.raft.test_replicated_deploys import simulated
from tests.raft.value_kinds import logged_without

pytestmark = pytest.mark.scenarios

logger = logging.getLogger("notes")
REJECTED = r"FAILED_PRECONDITION.*Notes/\w+ is a replicated command.*earlier changes remain.*as an argument"


@raft.replicated
@rpcfw.service
class Notes:
    tenants: list[str]

    async def save(self) -> None:
        self.tenants.append(str(rpcfw.current_call().metadata.get("tenant", "public")))

    async def save_for_all(self) -> None:
        self.tenants += map(str, rpcfw.metadata_values("tenant"))

    async def save_for_subject(self) -> None:
        self.tenants.append(rpcfw.current_call().server_context.certificate.get("subject", "public"))

    async def save_for(self, tenant: str) -> None:
        logger.info("saving")
        self.tenants.append(tenant)

    async def log_and_save(self) -> None:
        logger.info("reading the tenant")
        self.tenants.append(str(rpcfw.current_call().metadata.get("tenant", "public")))

    async def divide(self) -> None:
        raise ZeroDivisionError

    @raft.reads
    async def view(self) -> list[str]:
        return self.tenants

    @raft.reads
    async def token(self) -> str:
        return str(rpcfw.current_call().metadata["authorization"])


@pytest.mark.parametrize("command", ["save", "save_for_all", "save_for_subject"])
@pytest.mark.parametrize("size", [1, 3])
def test_a_command_fails_and_can_take_an_argument_instead(size, command):
    @simulated(size)
    async def play(cluster):
        await cluster.deploy(Notes)
        for number in range(size):
            with pytest.raises(rpcfw.RpcError, match=REJECTED):
                await cluster.call(command, at=number)
        await cluster.call("save_for", "north")
        assert await cluster.call("token") == "Bearer t"
        await cluster.deploy(Notes, crash=True)
        assert await cluster.view() == ["north"]

    play()


@simulated(3)
async def test_the_first_command_of_a_cluster_fails_too(cluster):
    with mock.patch("rpcfw.raft.services.repair.TICK_S", 1.0):  # delays the regular exchange of profiles
        starting = asyncio.create_task(cluster.deploy(Notes))
        await asyncio.sleep(0.05)
        with pytest.raises(rpcfw.RpcError, match=REJECTED):
            await cluster.call("save")
        await starting


@simulated(3)
async def test_a_command_also_fails_while_a_member_is_down(cluster):
    await cluster.deploy(Notes)
    cluster.hosts[2].crash()
    await asyncio.sleep(5)
    with pytest.raises(rpcfw.RpcError, match=REJECTED):
        await cluster.call("save")


@simulated(3)
async def test_a_stored_entry_without_the_note_finds_no_metadata_and_is_replayed_alike(cluster):
    await cluster.deploy(Notes)
    with logged_without(DENIES_METADATA):
        await cluster.call("save")
    with pytest.raises(rpcfw.RpcError, match=REJECTED):
        await cluster.call("save")
    await cluster.deploy(Notes, crash=True)
    assert await cluster.view() == ["public"]
    assert not cluster.exits


async def test_check_determinism_fails_the_command_as_a_cluster_does():
    with pytest.raises(rpcfw.RpcError, match=REJECTED):
        await raft.check_determinism(Notes, lambda notes: notes.save(), hash_seeds=())


def add_tenant(record):
    try:
        call = rpcfw.current_call()
    except LookupError:
        return record
    record.tenant = call.metadata.get("tenant", "-")
    return record


def record_with_tenant(*arguments, **options):
    return add_tenant(logging.LogRecord(*arguments, **options))


@simulated(3)
async def save_for_north(cluster):
    await cluster.deploy(Notes)
    await cluster.call("save_for", "north")
    assert await cluster.view() == ["north"]
    with pytest.raises(rpcfw.RpcError, match=REJECTED):
        await cluster.call("log_and_save")


@pytest.mark.parametrize("place", ["logger", "handler", "factory"])
def test_logging_code_finds_the_metadata_empty_and_the_command_finishes(place, caplog):
    patches = {
        "logger": mock.patch.object(logger, "filters", [add_tenant]),
        "handler": mock.patch.object(caplog.handler, "filters", [add_tenant]),
        "factory": mock.patch("logging._logRecordFactory", record_with_tenant),
    }
    with caplog.at_level(logging.INFO, "notes"), patches[place]:
        save_for_north()
    saving = [record for record in caplog.records if record.message == "saving"]
    assert [(record.tenant, record.funcName) for record in saving] == [("-", "save_for")] * 3


def required_tenant(*_):
    return rpcfw.current_call().metadata["tenant"]


@pytest.mark.parametrize("place", ["filter", "factory", "adapter"])
def test_an_exception_in_logging_code_is_printed_and_the_command_finishes(place, caplog, capsys):
    adapter = logging.LoggerAdapter(logger)
    adapter.process = required_tenant
    patches = {
        "filter": mock.patch.object(logger, "filters", [required_tenant]),
        "factory": mock.patch.object(logger, "makeRecord", required_tenant),
        "adapter": mock.patch(f"{__name__}.logger", adapter),
    }
    with caplog.at_level(logging.INFO, "notes"), patches[place]:
        save_for_north()
        with pytest.raises(LookupError):  # outside a command, logging behaves as usual
            logger.info("outside")
    assert "KeyError: 'tenant'" in capsys.readouterr().err


def test_a_handler_that_skips_the_frames_of_logging_finds_its_caller(caplog):
    """loguru's documented `InterceptHandler` does that."""
    callers = []

    def find_caller(_):
        frame = inspect.currentframe().f_back
        while frame.f_code.co_filename == logging.__file__:
            frame = frame.f_back
        callers.append(frame.f_code.co_name)

    with caplog.at_level(logging.INFO, "notes"), mock.patch.object(logger, "filters", [find_caller]):
        save_for_north()
    assert set(callers) == {"save_for", "log_and_save"}


def test_the_processor_of_the_structlog_recipe_works_in_a_command(caplog):
    page = (Path(__file__).parents[2] / "docs/recipes/structlog.md").read_text()
    recipe = {"rpcfw": rpcfw, "access_log": AccessLog(), "EventDict": dict}
    exec(page[page.index("def add_call") : page.index("def configure_logging")], recipe)
    events = []

    @simulated(1)
    async def play(cluster):
        await cluster.deploy(Notes)
        await cluster.call("save_for", "north")

    filters = [lambda _: events.append(recipe["add_call"](None, "info", {}))]
    with caplog.at_level(logging.INFO, "notes"), mock.patch.object(logger, "filters", filters):
        play()
    assert [event["rpc_method"].rpartition("/")[2] for event in events] == ["save_for"]


def test_a_logging_filter_that_reads_metadata_does_not_hide_an_undeclared_exception(caplog):
    @simulated(1)
    async def play(cluster):
        await cluster.deploy(Notes)
        with pytest.raises(rpcfw.RpcError, match="INTERNAL"):
            await cluster.call("divide")

    with mock.patch.object(caplog.handler, "filters", [add_tenant]):
        play()
    assert "ZeroDivisionError" in caplog.text
