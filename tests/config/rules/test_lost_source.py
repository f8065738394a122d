"""Edits after a source was lost, while a process keeps its rules. The editor shares nothing with it but the source."""

import asyncio
import json

import pytest

import rpcfw
from rpcfw.config import ConfigError, TrafficRules
from rpcfw.config.opening import open_source
from rpcfw.config.rules import history
from rpcfw.config.rules.editing import set_rule
from tests.config.rules.fleet import SERVICE, closing
from tests.config.rules.test_command import rules
from tests.registry.servers import Etcd, Redis, ZooKeeper, owned

pytestmark = pytest.mark.slow


def canary(percent):
    return {"rpcfw": {"rules": {"services": {SERVICE: {"canary": {"version": "2", "percent": percent}}}}}}


@pytest.fixture
def path(tmp_path):
    (path := tmp_path / "rules.json").write_text(json.dumps(canary(0)))
    return path


async def run(*words):
    return await asyncio.to_thread(rules, *words)


async def shown(location):
    return {
        rule["kind"]: rule["value"] for rule in json.loads((await run("show", location, "--json")).stdout)
    }


async def recorded(location):
    async with asyncio.timeout(60), closing(open_source(location)) as source:
        while not await history.read_retained(source):
            await asyncio.sleep(0.05)


async def logged(caplog, text):
    async with asyncio.timeout(60):
        while text not in caplog.text:
            await asyncio.sleep(0.05)


async def check_that_edits_fail_until_restored(location):
    await recorded(location)
    for line in ("timeout_s 2", "retries 1", "force true"):
        result = await run("set", location, f"{SERVICE} {line}")
        assert result.exit_code == 1
        assert "rpcfw rules restore" in result.stderr
        await run("history", location)
    assert "canary" in (await run("show", location)).stderr
    assert "canary" in (await run("restore", location)).stdout
    assert (await run("set", location, f"{SERVICE} timeout_s 2")).exit_code == 0
    assert await shown(location) == {"timeout_s": 2, "canary": {"version": "2", "percent": 0}}


@pytest.mark.integration
@pytest.mark.parametrize(
    "kind",
    [Redis, pytest.param(Etcd, marks=pytest.mark.long), pytest.param(ZooKeeper, marks=pytest.mark.long)],
)
async def test_a_rollback_survives_a_store_that_restarts_empty(kind, caplog):
    with owned(kind()) as server:
        await server.start()
        url = f"{kind.__name__.lower()}://127.0.0.1:{server.port}/shop/rules.json"
        assert (await run("set", url, f"{SERVICE} canary percent=0 version=2")).exit_code == 0
        caplog.set_level("INFO", "rpcfw.rules")
        async with TrafficRules(url).server_lifespan():
            await logged(caplog, "loaded 1 traffic rules")
            server.kill()
            server.forget()
            await server.start()
            await check_that_edits_fail_until_restored(url)


@pytest.mark.parametrize("loss", ["deleted", "emptied", "deleted, with an outdated history"])
async def test_a_rollback_survives_the_loss_of_a_handwritten_file(path, loss, caplog):
    if "history" in loss:
        await run("set", path, f"{SERVICE} canary percent=50 version=2")
        path.write_text(json.dumps(canary(0)))
    async with TrafficRules(path).server_lifespan():
        path.write_text("") if loss == "emptied" else path.unlink()
        await check_that_edits_fail_until_restored(path)


async def test_starting_again_takes_a_command_and_is_logged(path, caplog):
    async with TrafficRules(path).server_lifespan():
        path.unlink()
        await recorded(path)
        assert (await run("restore", path, "--empty")).exit_code == 0
        await logged(caplog, f"is back without these rules: {SERVICE} canary")
        await run("set", path, f"{SERVICE} retries 1")
        assert await shown(path) == {"retries": 1}
        assert await history.read_retained(open_source(path)) is None


async def test_the_rules_are_recorded_again_after_a_second_loss(path, monkeypatch, caplog):
    monkeypatch.setattr("rpcfw.config.rules.loss._RECORD_S", 0.05)
    async with TrafficRules(path).server_lifespan():
        for lost in (path, path.with_name(".rules.json.history.json")):
            lost.unlink()
            await recorded(path)
        with pytest.raises(ConfigError, match="processes keep its rules"):
            await set_rule(open_source(path), SERVICE, "retries", 1)


async def test_the_version_that_was_read_last_is_restored(path):
    path.unlink()
    for read_at, percent in ((1, 50), (3, 0), (2, 10)):
        await history.record_retained(open_source(path), history.Retained(canary(percent), read_at, False))
    await run("restore", path)
    assert (await shown(path))["canary"]["percent"] == 0


async def test_other_settings_are_neither_recorded_nor_discarded(path, caplog):
    path.write_text(json.dumps(canary(0) | {"password": "hunter2"}))
    async with TrafficRules(path).server_lifespan():
        path.unlink()
        await recorded(path)
    assert "hunter2" not in path.with_name(".rules.json.history.json").read_text()
    assert "other settings" in (await run("restore", path)).stderr
    assert not path.exists()


@pytest.mark.parametrize("flags", ["", "--empty"])
async def test_restore_does_not_replace_a_source_that_exists(path, flags):
    await history.record_retained(open_source(path), history.Retained(canary(50), 1, False))
    assert (await run("restore", path, flags)).exit_code == 1
    assert json.loads(path.read_text()) == canary(0)


async def test_a_process_that_cannot_record_its_rules_warns_and_keeps_following(path, caplog):
    path.with_name(".rules.json.history.json").mkdir()
    async with TrafficRules(path).server_lifespan():
        path.unlink()
        await logged(caplog, "cannot record the retained rules")
        await run("set", path, f"{SERVICE} retries 1")
        await logged(caplog, "is back without these rules")


async def test_the_record_is_removed_when_the_source_is_written_by_hand(path, caplog):
    record = path.with_name(".rules.json.history.json")
    async with rpcfw.connect("mem://unused", rules=TrafficRules(path)), asyncio.timeout(60):
        path.unlink()
        await recorded(path)
        assert "rpcfw rules restore" in (await run("unset", path, f"{SERVICE} canary")).stderr
        path.write_text(json.dumps(canary(5)))
        while "retained" in record.read_text():
            await asyncio.sleep(0.05)
    path.unlink()
    assert "no process has recorded rules" in (await run("restore", path)).stderr
