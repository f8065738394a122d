"""`on_process_start`: state that each pool process loads once."""

import pytest

import rpcfw
from rpcfw import Code, InterfaceError, RpcError
from rpcfw.testing.memory import in_memory
from tests.server.generating import Model, Tuned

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
async def test_a_failed_hook_is_reported_and_retried_on_a_new_copy(tmp_path, caplog):
    weights = tmp_path / "weights"
    async with in_memory(Model(weights), limits=ONE, timeout_s=60) as client:
        stub = client.stub(Model)
        for call in stub.predict, lambda: anext(stub.tokens()):
            with pytest.raises(RpcError, match="load failed in a worker process with FileNotFound") as caught:
                await call()
            assert caught.value.code is Code.UNAVAILABLE
            assert str(weights) not in caught.value.message
        assert str(weights) in caplog.text
        assert "generating.py" in caplog.text
        weights.write_text("found")
        assert await stub.predict() == ["found", "load"]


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
