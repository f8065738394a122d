import pytest

import rpcfw
from benchmarks.production import __main__ as production
from benchmarks.production import on_rpcfw, peer_parts, traced
from benchmarks.production.workload import issue_token
from benchmarks.results import PRODUCTION
from tests.benchmarks.results import series


@pytest.mark.parametrize(("grpc", "verdict", "status"), [(20, "20x, met", 0), (19, "20x, missed", 1)])
def test_the_median_ratio_must_reach_the_target(monkeypatch, capsys, grpc, verdict, status):
    found = series(PRODUCTION, "call", {"rpcfw": [1, 1, 1], "grpc.aio": [1000, grpc, 1]})
    monkeypatch.setattr(production, "measure", lambda *_: found)
    assert production.main([]) == status
    assert verdict in capsys.readouterr().out


def test_a_baseline_must_be_a_checkout(tmp_path, capsys):
    with pytest.raises(SystemExit):
        production.main(["--baseline", str(tmp_path)])
    assert "must be a checkout of rpcfw" in capsys.readouterr().err


async def test_rpcfw_runs_the_middleware_and_verifies_tokens():
    before = on_rpcfw.USAGE["ada"]
    async with on_rpcfw.serving() as address:
        async with on_rpcfw.calling(address, issue_token()):
            assert on_rpcfw.USAGE["ada"] > before
        with pytest.raises(rpcfw.RpcError, match="audience"):
            async with on_rpcfw.calling(address, issue_token("billing")):
                pass


async def test_the_traced_call_reaches_the_server_with_a_trace(monkeypatch):
    metadata = []

    def record(handler):
        async def handle(call):
            metadata.append(dict(call.metadata))
            return await handler(call)

        return handle

    monkeypatch.setattr(on_rpcfw, "count_usage", record)
    async with traced.SUBJECT.serving() as address, traced.SUBJECT.calling(address, issue_token()):
        assert "traceparent" in metadata[-1]


def test_the_other_libraries_verify_tokens():
    assert peer_parts.authenticate(f"Bearer {issue_token()}") == "ada"
    assert peer_parts.authenticate(f"Bearer {issue_token('billing')}") is None
