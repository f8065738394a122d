"""`on_process_start`: state that each pool process loads once."""

import asyncio
import importlib
import multiprocessing
import sys

import pytest

import rpcfw
from rpcfw import Code, InterfaceError, RpcError
from rpcfw._core.codec.limits.bounds import LIMITS
from rpcfw.testing.memory import in_memory
from tests.server.generating import Model, Pooled, Stuck, Tuned

ONE = rpcfw.Limits(processes=1, block_threshold_s=None)


@pytest.mark.slow
async def test_hooks_run_once_per_process_and_never_in_the_server(tmp_path):
    weights = tmp_path / "weights"
    weights.write_text("old")
    async with in_memory(model := Tuned(weights), limits=ONE, timeout_s=60) as client:
        stub = client.stub(Model)
        assert [token async for token in stub.tokens()] == ["o", "l", "d"]
        weights.write_text("new")
        assert await stub.predict() == ["old", "load", "tune"]
        with pytest.raises(RpcError, match="terminated"):
            await stub.die()
        assert await stub.predict() == ["new", "load", "tune"]
    assert model.loads == []
    assert "load" not in rpcfw.spec_of(Model).methods


@pytest.mark.slow
async def test_a_hook_that_fails_in_a_restarted_pool_is_reported_and_retried(tmp_path, caplog):
    weights = tmp_path / "weights"
    weights.write_text("old")
    async with in_memory(Model(weights), limits=ONE, timeout_s=60) as client:
        stub = client.stub(Model)
        weights.unlink()
        with pytest.raises(RpcError, match="terminated"):
            await stub.die()
        for call in stub.predict, lambda: anext(stub.tokens()):
            with pytest.raises(RpcError, match="load failed in a worker process with FileNotFound") as caught:
                await call()
            assert caught.value.code is Code.UNAVAILABLE
            assert tmp_path.name not in caught.value.message
        assert repr(str(weights)) in caplog.text
        assert "generating.py" in caplog.text
        weights.write_text("found")
        assert await stub.predict() == ["found", "load"]


@pytest.mark.slow
async def test_a_failed_hook_fails_the_startup(tmp_path):
    server = rpcfw.serve(Model(tmp_path / "weights"), limits=ONE)
    with pytest.raises(RuntimeError, match=r"Model\.load failed .* FileNotFoundError.*weights"):
        await server.start()
    assert not server.endpoints


@pytest.mark.slow
async def test_startup_runs_the_hook_in_every_process_and_cancelling_it_ends_them(tmp_path):
    before = set(multiprocessing.active_children())
    server = rpcfw.serve(Stuck(tmp_path), limits=rpcfw.Limits(processes=2))
    starting = asyncio.create_task(server.start())
    async with asyncio.timeout(60):
        while len(list(tmp_path.iterdir())) < 2:
            await asyncio.sleep(0.01)
        starting.cancel()
        await asyncio.wait([starting])
        while set(multiprocessing.active_children()) - before:
            await asyncio.sleep(0.01)
    assert starting.cancelled()


VERSIONED = """
import rpcfw

@rpcfw.service
class Versioned:
    @rpcfw.in_process
    def version(self) -> str:
        return "old"
"""


@pytest.mark.slow
async def test_a_new_process_rejects_a_module_that_has_changed(tmp_path, monkeypatch):
    source = tmp_path / "versioned.py"
    source.write_text(VERSIONED)
    monkeypatch.syspath_prepend(tmp_path)
    service = importlib.import_module("versioned").Versioned
    try:
        async with in_memory(service(), limits=ONE, timeout_s=60) as client:
            source.write_text(VERSIONED.replace("old", "newer"))
            with pytest.raises(RpcError, match=r"UNAVAILABLE.*versioned has changed.*restart the server"):
                await client.stub(service).version()
            source.write_text(VERSIONED)
            assert await client.stub(service).version() == "old"
    finally:
        del sys.modules["versioned"]


@pytest.mark.slow
async def test_message_limits_apply_in_pool_processes(monkeypatch):
    monkeypatch.setattr(LIMITS, "max_containers", 400_000)
    async with in_memory(Pooled(), limits=ONE, timeout_s=60) as client:
        assert await client.stub(Pooled).length([[1]] * 300_000) == 300_000


@pytest.mark.slow
async def test_mark_started_explains_that_it_is_unavailable_in_a_pool_process(caplog):
    async with in_memory(Pooled(), limits=ONE, timeout_s=60) as client:
        with pytest.raises(RpcError):
            await rpcfw.wait_started(client.stub(Pooled).marked())
    assert "not in an @in_process method" in caplog.text


async def load_later(self): ...


@pytest.mark.parametrize(
    ("method", "hint"),
    [
        (load_later, "plain `def`"),
        (lambda self: (yield), "plain `def`"),
        (lambda self, path: 1, "only `self`"),
    ],
)
def test_unsuitable_hooks_are_rejected(method, hint):
    with pytest.raises(InterfaceError, match=hint):
        rpcfw.on_process_start(method)


def test_a_hook_that_would_never_run_is_rejected_at_startup():
    @rpcfw.service
    class Threaded:
        @rpcfw.on_process_start
        def load(self): ...

        def predict(self) -> int:
            return 1

    with pytest.raises(InterfaceError, match=r"Threaded\.load .* use __init__ or a lifespan"):
        rpcfw.serve(Threaded())
