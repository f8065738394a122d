import pytest

import rpcfw
from benchmarks.production import __main__ as production
from benchmarks.production import on_rpcfw, peer_parts
from benchmarks.production.workload import issue_token
from benchmarks.subject import Sample


def samples(*counts):
    return [Sample(count, 1.0, client_cpu_s=0.5, server_cpu_s=0.5) for count in counts]


@pytest.mark.parametrize(("grpc", "verdict", "status"), [(50, "20x, met", 0), (51, "20x, missed", 1)])
def test_the_median_ratio_must_reach_the_target(monkeypatch, capsys, grpc, verdict, status):
    found = {"rpcfw": samples(1000, 1000, 1000), "grpc.aio": samples(1, grpc, 1000)}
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


def test_the_other_libraries_verify_tokens():
    assert peer_parts.authenticate(f"Bearer {issue_token()}") == "ada"
    assert peer_parts.authenticate(f"Bearer {issue_token('billing')}") is None
