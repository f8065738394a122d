"""A followed file that changes while it cannot be read is loaded once that is possible again."""

import asyncio
import json
import logging

import pytest
from pydantic import BaseModel

import rpcfw
from rpcfw.auth import Login, StaticTokens, hash_token
from rpcfw.config import Config, TrafficRules, files, open_source
from tests.client.cluster.fleet import Desk
from tests.support.descriptors import no_free_descriptors
from tests.support.harness import Harness, until
from tests.support.virtual_time import virtual_time

pytestmark = pytest.mark.posix(reason="it lowers the limit on file descriptors")


class App(BaseModel):
    port: int = 0


def replace(path, document):
    path.with_name(".draft").write_text(json.dumps(document))
    path.with_name(".draft").replace(path)


@pytest.mark.parametrize("name", ["app.json", ""], ids=["file", "folder"])
@virtual_time
async def test_settings_are_loaded_after_the_shortage(name, tmp_path, caplog):
    replace(tmp_path / "app.json", {"port": 1})
    source = open_source(tmp_path / name)
    async with Config(App, source) as first, Config(App, source) as second:
        await asyncio.sleep(1)
        replace(tmp_path / "app.json", {"port": 2})
        with no_free_descriptors():
            await asyncio.sleep(5)
        assert first.latest.port == 1
        await asyncio.sleep(2)
        assert first.latest.port == second.latest.port == 2
    assert ["Too many open files" in message for message in caplog.messages] == [True, True]


@virtual_time
async def test_a_revoked_token_is_rejected_after_the_shortage(tmp_path, caplog):
    harness, path = Harness("mem"), tmp_path / "tokens.json"
    replace(path, {hash_token("leaked"): {"name": "ada"}})
    server = await harness.serve(Desk("a"), middleware=[Login(StaticTokens.of_file(path))])
    desk = harness.connect(server).stub(Desk)
    leaked, new = (
        desk.with_options(metadata={"authorization": f"Bearer {each}"}) for each in ("leaked", "new")
    )
    await leaked.who()
    replace(path, {hash_token("new"): {"name": "ada"}})
    with no_free_descriptors():
        for _ in range(5):
            await asyncio.sleep(1.5)
            await leaked.who()
    await asyncio.sleep(1.5)
    with pytest.raises(rpcfw.RpcError, match="UNAUTHENTICATED"):
        await leaked.who()
    assert await new.who() == "a"
    assert caplog.messages == [f"cannot read {path}: Too many open files; still using its previous content"]
    await harness.close()


def with_timeout(timeout_s):
    return {"rpcfw": {"rules": {"services": {"tests.Desk": {"timeout_s": timeout_s}}}}}


async def test_traffic_rules_are_loaded_after_the_shortage(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(files, "POLL_S", 0.005)  # in real time, because the history of rules uses a thread
    caplog.set_level(logging.INFO, "rpcfw.rules")
    harness, path = Harness("mem"), tmp_path / "rules.json"
    replace(path, with_timeout(50))
    await harness.connect(await harness.serve(Desk("a")), rules=TrafficRules(path)).stub(Desk).who()
    replace(path, with_timeout(60))
    with no_free_descriptors():
        await until(lambda: "cannot read the traffic rules" in caplog.text)
    await until(lambda: caplog.text.count("loaded 1 traffic rules") == 2)
    (warning,) = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    assert warning.startswith("cannot read the traffic rules")
    await harness.close()
