import json
import subprocess
import sys
from decimal import Decimal

import aiohttp
import pytest

from benchmarks.everyday import __main__ as everyday
from benchmarks.everyday import cases, checkout, orders, rounds, tokens
from benchmarks.everyday.cases import Case, Feature, Work
from benchmarks.everyday.subject import check
from benchmarks.page import filled
from benchmarks.processes import ROOT
from benchmarks.results import load as load_results
from benchmarks.subject import load
from tests.benchmarks.results import series

TURNS = [turn for turn in rounds.schedule(cases.select(), 1) if turn.case.work is not Work.STARTUP]
SUBJECTS = sorted({turn.module for turn in TURNS})


@pytest.mark.slow
@pytest.mark.parametrize("module", SUBJECTS)
async def test_every_server_answers_with_the_source_data(module):
    subject = load(module)
    async with subject.serving() as address:
        for case in [turn.case for turn in TURNS if turn.module == module]:
            async with subject.calling(address, case) as caller:
                check(case, caller.read(await caller.send()))


@pytest.mark.slow
@pytest.mark.parametrize("module", ["everyday.features_on_rpcfw:json", "everyday.features_on_fastapi"])
async def test_both_frameworks_verify_the_token(monkeypatch, module):
    monkeypatch.setattr(tokens, "token_for", lambda _: "not.a.token")
    subject = load(module)
    case = Case(Work.MODELS, 1, Feature.TOGETHER)
    async with subject.serving() as address, subject.calling(address, case) as caller:
        with pytest.raises(aiohttp.ClientResponseError, match="401"):
            await caller.send()


@pytest.mark.parametrize("change", [{"total": Decimal("19.9")}, {"note": ""}, {"labels": {}}])
def test_a_changed_field_fails_the_check(change):
    answer = [orders.MODELS[0].model_copy(update=change)]
    with pytest.raises(ValueError, match="differs from the source data"):
        check(Case(Work.MODELS, 1), answer)


def test_the_large_request_is_one_megabyte_of_json():
    body = orders.ORDER_LIST.dump_json(orders.large_request())
    assert len(body) == pytest.approx(1_000_000, rel=0.02)


def test_rounds_alternate_and_share_the_samples_of_grpcio():
    rows = cases.select(["native", "grpc"], ["orm"], [50], ["none"])
    modules = [turn.module for turn in rounds.schedule(rows, 2)]
    first = [cases.NATIVE.ours, "everyday.on_grpcio", cases.GRPC.ours]
    assert modules == first + first[::-1]


@pytest.mark.parametrize(("size", "baseline"), [(1, Feature.DEPENDENCY), (1000, Feature.NONE)])
def test_a_feature_is_compared_with_the_same_call_without_it(size, baseline):
    rows = cases.select(["native"], sizes=[size], features=["yield"])
    ours, theirs = rounds.schedule(rows, 1)
    assert ours.module == theirs.module
    assert theirs.case == Case(Work.MODELS, size, baseline, ours.case.in_flight)
    assert Case.parse(ours.case.key) == ours.case


def measure_half_the_time(rows, *_):
    found = {
        row: series("", "", {"rpcfw": [5] * 7, row.pairing.peer: [10] * 7}, row.pairing.at_most)
        for row in rows
    }
    return rounds.Measurement(found, {"rpcfw": "9.9"})


def test_features_selects_their_rows_and_a_row_without_a_goal_does_not_fail(monkeypatch, tmp_path):
    monkeypatch.setattr(everyday, "measure", measure_half_the_time)
    saved = tmp_path / "results.json"
    assert everyday.main(["--features", "--json", str(saved)]) == 0
    rows = json.loads(saved.read_text())["rows"]
    assert {row["feature"] for row in rows} == {
        "yield",
        "around",
        "sync",
        "middleware",
        "batch",
        "together",
        "typed",
        "idempotency",
    }
    assert {row["met"] for row in rows} == {True, None}


def test_publish_writes_the_features_and_names_the_version(monkeypatch, tmp_path):
    page = tmp_path / "benchmarks.md"
    page.write_bytes(everyday.MANUAL.read_bytes())
    monkeypatch.setattr(everyday, "measure", measure_half_the_time)
    monkeypatch.setattr(everyday, "MANUAL", page)
    readme = tmp_path / "README.md"
    readme.write_bytes(everyday.README.read_bytes())
    monkeypatch.setattr(everyday, "README", readme)
    monkeypatch.setattr(everyday.picture, "draw", lambda *_: None)  # the tests do not require matplotlib
    assert everyday.main(["--publish"]) == 0
    text = readme.read_text("utf-8")
    assert "| Sync handler; Pydantic models: 1,000 | async handler | 0.50x | 0.50x |\n" in text
    assert "| Dicts: 50 | FastAPI | 0.50x | 0.50x |\n" in text
    assert text.count("rpcfw 9.9.") == 3
    text = page.read_text("utf-8")
    assert "rpcfw 9.9." in text
    assert "Measured in 7 rounds on" in text
    assert filled(text, load_results(ROOT / "benchmarks/results/latest.json")) == text


@pytest.mark.parametrize(("ours", "verdict", "status"), [(15, "met", 0), (16, "missed", 1)])
def test_the_median_ratio_must_meet_the_goal(monkeypatch, capsys, tmp_path, ours, verdict, status):
    def measure(rows, *_):
        (row,) = rows
        found = series(
            "gRPC", "call", {"rpcfw": [1, ours, 1000], "grpcio": [10, 10, 10]}, row.pairing.at_most
        )
        return rounds.Measurement({row: found}, {})

    monkeypatch.setattr(everyday, "measure", measure)
    monkeypatch.setattr(everyday, "PICTURE", tmp_path / "picture.svg")
    saved = tmp_path / "results.json"
    assert everyday.main(["--protocol", "grpc", "--kind", "request", "--json", str(saved)]) == status
    assert capsys.readouterr().out.splitlines()[2].endswith(verdict)
    assert json.loads(saved.read_text())["rows"][0]["ratio"] == ours / 10
    assert not everyday.PICTURE.exists()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--kind", "startup", "--size", "50"], "no row matches"),
        (["--publish", "--quick"], "requires a full run"),
        (["--publish", "--protocol", "json"], "requires a full run"),
        (["--publish", "--features"], "requires a full run"),
        (["--publish", "--rounds", "6"], "requires at least 7 rounds"),
        (["--rounds", "0"], "must be positive"),
    ],
)
def test_invalid_options_are_rejected(capsys, arguments, message):
    with pytest.raises(SystemExit):
        everyday.main(arguments)
    assert message in capsys.readouterr().err


def test_processes_import_the_first_rpcfw_on_the_path_with_this_benchmark(monkeypatch, tmp_path):
    other = tmp_path / "other"
    for package in ("rpcfw", "benchmarks"):
        (other / package).mkdir(parents=True)
        (other / package / "__init__.py").write_text("print('other', __name__)")
    monkeypatch.setenv("PYTHONPATH", str(other))
    environment = checkout.environment(checkout.find(), tmp_path)
    command = [sys.executable, "-c", "import rpcfw, benchmarks.everyday"]
    assert subprocess.check_output(command, cwd=ROOT, env=environment, text=True) == "other rpcfw\n"


@pytest.mark.long
@pytest.mark.parametrize("kind", ["request", "startup", "new"])
def test_a_run_measures_real_processes(tmp_path, kind):
    saved = tmp_path / "results.json"
    assert everyday.main(["--quick", "--kind", kind, "--json", str(saved)]) in {0, 1}
    rows = json.loads(saved.read_text())["rows"]
    assert len(rows) == len(cases.select(kinds=[kind]))
    assert all(len(times) == 1 for row in rows for times in row["cpu_us"].values())
