"""`make compare`: its verdicts, its errors, and a small run of its workers."""

import contextlib
import itertools
import json
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.processes import ROOT
from benchmarks.regressions import __main__ as command
from benchmarks.regressions import sources
from benchmarks.regressions.bursts.comparison import BurstResult
from benchmarks.regressions.bursts.outcome import Outcome
from benchmarks.regressions.errors import ComparisonError
from benchmarks.regressions.loads.comparison import LoadResult, compare_load
from benchmarks.regressions.loads.grid import grid, select
from benchmarks.regressions.loads.verdict import Samples, Verdict, judge
from benchmarks.regressions.workers import Side, start_workers, verify

pytestmark = pytest.mark.linux(reason="the comparison reads /proc")

CHECKOUT = Side("the checkout", Path(sys.executable), ROOT)


def test_the_grid_has_266_loads_with_different_names():
    assert len(grid()) == len({str(load) for load in grid()}) == 266


def test_a_selection_matches_whole_words():
    assert [str(load) for load in select(["x1", "grpc", "upload", "4MB"])] == ["grpc upload 4MB x1 prompt"]


@pytest.mark.parametrize(
    ("measure", "old", "new", "verdict"),
    [
        ("server CPU ms", [100], [119], Verdict.NOT_WORSE),
        ("server CPU ms", [100], [121], Verdict.UNCLEAR),
        ("server CPU ms", [100] * 3, [100, 100, 900], Verdict.NOT_WORSE),
        ("server CPU ms", [100] * 2, [900] * 2, Verdict.UNCLEAR),
        ("server CPU ms", [100] * 3, [900] * 3, Verdict.WORSE),
        ("client CPU ms", [100] * 7, [130] * 7, Verdict.UNCLEAR),
        ("client CPU ms", [100] * 8, [130] * 8, Verdict.WORSE),
        ("client CPU ms", [100, 100, 200] * 4, [130] * 12, Verdict.UNCLEAR),
        ("server MB", [1] * 8, [20] * 8, Verdict.NOT_WORSE),
        ("wait ms", [5] * 3, [1000] * 3, Verdict.WORSE),
        ("failed", [0] * 3, [1] * 3, Verdict.WORSE),
        ("wrong", [0], [1], Verdict.WORSE),
    ],
)
def test_a_measure_is_worse_only_if_the_difference_is_gross_or_steady(measure, old, new, verdict):
    assert judge(measure, Samples(old, new)) is verdict


@pytest.mark.parametrize(
    ("words", "new_values", "rounds", "is_worse"),
    [
        ("100B x1", [100], 1, False),
        ("100B x1", [900, 100, 100], 3, False),
        ("100B x1", [900], 3, True),
        ("100B x1", [130], 8, True),
        ("4MB x200", [130], 3, False),
    ],
)
def test_a_load_is_repeated_while_its_verdict_is_unclear(words, new_values, rounds, is_worse):
    values = itertools.cycle(new_values)
    load = select(words.split())[0]
    result = compare_load(load, lambda _: {"server CPU ms": 100}, lambda _: {"server CPU ms": next(values)})
    assert len(result.samples["server CPU ms"].new) == rounds
    assert bool(result.worse) is is_worse


def outcome(ran=(10, 10), finished_s=(2.0, 0.1)):
    return Outcome(
        seed=7,
        sent={"a": 10, "b": 10},
        ran=dict(zip("ab", ran, strict=True)),
        finished_s=dict(zip("ab", finished_s, strict=True)),
        worst_wait_s=0,
        ordinary_failures=0,
    )


def test_a_gain_of_one_method_does_not_hide_a_loss_of_another():
    result = BurstResult.from_outcomes(outcome(ran=(10, 2)), outcome(ran=(9, 10)))
    assert str(result) == "seed 7 loses more calls: a lost 0 -> 1 of 10"


def test_a_burst_is_slower_if_it_takes_twice_as_long_and_a_second_longer():
    assert not BurstResult.from_outcomes(outcome(), outcome(finished_s=(3.9, 1.0))).slower
    result = BurstResult.from_outcomes(outcome(), outcome(finished_s=(4.1, 1.2)))
    assert str(result) == "seed 7 is slower: a took 2.0 -> 4.1 s, b took 0.1 -> 1.2 s"


@pytest.fixture
def without_installation(monkeypatch):
    """Run both sides in the environment of the tests."""
    monkeypatch.setattr(command, "find_release", lambda name: name)
    monkeypatch.setattr(command, "install_sides", lambda *_: contextlib.nullcontext((CHECKOUT, CHECKOUT)))


@pytest.mark.usefixtures("without_installation")
@pytest.mark.parametrize(
    ("worse", "new", "status"),
    [
        ([], outcome(), 0),
        ([], outcome(finished_s=(60, 60)), 0),
        ([], outcome(ran=(9, 10)), 1),
        (["failed"], outcome(), 1),
    ],
)
def test_a_worse_load_or_a_lost_call_fails_the_run(monkeypatch, worse, new, status):
    burst = BurstResult.from_outcomes(outcome(), new)
    monkeypatch.setattr(command, "compare_loads", lambda *_, **__: [LoadResult("load", {}, worse, [])])
    monkeypatch.setattr(command, "compare_bursts", lambda *_, **__: [burst])
    assert command.main([]) == status


@pytest.mark.parametrize(
    ("arguments", "loads", "bursts"),
    [
        ("", True, True),
        ("--loads", True, False),
        ("--only grpc", True, False),
        ("--bursts", False, True),
        ("--seeds 0", False, True),
        ("--only grpc --seeds 0:5", True, True),
    ],
)
def test_the_options_select_the_comparisons(arguments, loads, bursts):
    options = command.parse_options(arguments.split())
    assert (options.loads, options.bursts) == (loads, bursts)


@pytest.fixture
def repository(tmp_path, monkeypatch):
    """Replace the checkout with a repository that has the tags v0.9.0 and v0.11.0."""

    def git(*arguments):
        settings = ["-c", "user.name=Test", "-c", "user.email=test@example.com"]
        subprocess.run(["git", *settings, *arguments], cwd=tmp_path, check=True, capture_output=True)

    monkeypatch.setenv("GIT_CONFIG_GLOBAL", "/dev/null")
    git("init")
    for version in ("0.9.0", "0.11.0"):
        (tmp_path / "pyproject.toml").write_text(f'[project]\nversion = "{version}"\n')
        git("add", ".")
        git("commit", "-m", version)
        git("tag", f"v{version}")
    monkeypatch.setattr(sources, "ROOT", tmp_path)


@pytest.mark.usefixtures("repository")
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("", "Run `make compare RELEASE=COMMIT`"),
        ("--release v9", "RELEASE=v9 is not a commit"),
        ("--release v0.9.0", "(0.9.0) is too old for the workloads. Use 0.11 or later"),
        ("--release v0.11.0 --candidate nowhere", "--candidate nowhere was not found"),
        ("--release v0.11.0 --only grpc 5MB", "--only grpc 5MB matches no load"),
        ("--release v0.11.0 --json nowhere/out.json", "--json nowhere/out.json cannot be written"),
    ],
)
def test_bad_input_is_rejected_before_the_installation(monkeypatch, capsys, arguments, message):
    monkeypatch.delattr(command, "install_sides")
    assert command.main(arguments.split()) == 2
    assert message in capsys.readouterr().err


@pytest.mark.parametrize("seeds", ["5:5", "9:2", "3:", "many"])
def test_an_empty_range_of_seeds_is_rejected(capsys, seeds):
    with pytest.raises(SystemExit):
        command.main(["--seeds", seeds])
    assert f"'{seeds}' selects no seeds" in capsys.readouterr().err


def test_other_systems_are_rejected(monkeypatch, capsys):
    monkeypatch.setattr("sys.platform", "darwin")
    assert command.main([]) == 2
    assert "does not run on darwin" in capsys.readouterr().err


def test_the_sides_must_use_the_same_kind_of_core():
    greetings = [{"path": str(ROOT / "rpcfw/__init__.py"), "core": core} for core in ("compiled", "plain")]
    with pytest.raises(ComparisonError, match="uses the plain core"):
        verify(CHECKOUT, CHECKOUT, greetings)


@pytest.mark.slow
def test_a_worker_that_imports_another_rpcfw_is_rejected(tmp_path):
    release = Side("the release", Path(sys.executable), tmp_path)
    with (
        pytest.raises(ComparisonError, match="The worker of the release imported"),
        start_workers("bursts", release, CHECKOUT),
    ):
        pass


@pytest.mark.slow
def test_the_workers_run_each_kind_of_call_and_each_client():
    names = [
        "native oneway 1MB x1 prompt",
        "native both 1MB x1 prompt",
        "grpc upload 1MB x1 prompt",
        "grpc reply 64KB x200 cancelling",
        "http request 4MB x1 prompt",
        "http download 1MB x1 prompt",
        "native request 1MB x16 prompt slowlink",
        "raw upload 100B x16 prompt stream=65535 connection=65535 frame=1",
    ]
    with start_workers("loads", CHECKOUT, CHECKOUT) as (worker, _):
        for name in names:
            worker.send({"load": name})
            answer = worker.receive(name)
            assert (answer["measures"]["failed"], answer["measures"]["wrong"]) == (0, 0), (name, answer)


@pytest.mark.slow
@pytest.mark.usefixtures("without_installation")
def test_a_run_prints_a_summary_and_saves_its_measurements(tmp_path, capsys):
    file = tmp_path / "results.json"
    status = command.main(["--only", "native upload 1MB x1", "--seeds", "0:3", "--json", str(file)])
    assert status in (0, 1)  # the verdict on the load depends on the clock
    output = capsys.readouterr().out
    assert "of 1 are worse" in output
    assert "Bursts: 0 of 3 lose more calls, 0 lose fewer, and 0 are slower" in output
    report = json.loads(file.read_text())
    assert report["loads"][0]["samples"]["server CPU ms"]["new"]
    for burst in report["bursts"]:
        assert burst["old"] == burst["new"]
        assert any(burst["new"]["ran"].values())
