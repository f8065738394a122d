import re
import runpy
import subprocess

import pytest

from benchmarks import __main__ as command
from benchmarks.processes import ROOT
from tests.benchmarks.results import made_up
from tests.core.speedups.test_building import planned


def test_only_bench_programs_installs_the_programs():
    assert "programs.py" not in "".join(planned("bench"))
    assert "programs.py" in "".join(planned("bench-programs"))


def test_a_missing_system_package_can_be_named_instead_of_installed(monkeypatch):
    monkeypatch.setenv("NO_SYSTEM_PACKAGES", "1")
    monkeypatch.setattr("os.getuid", lambda: 0)
    monkeypatch.setattr("shutil.which", lambda name: name)
    monkeypatch.setattr("builtins.print", lambda text, **_: pytest.fail(text))  # precedes any installation
    with pytest.raises(SystemExit, match="apt-get install python3-venv"):
        runpy.run_path(str(ROOT / ".ci/programs.py"))["apt_install"](["python3-venv"])


def test_bench_transports_installs_only_its_own_extra():
    assert planned("bench-transports")[:-1] == ["python3 .ci/environment.py bench-transports"]


def test_help_begins_with_the_targets_for_a_newcomer():
    (recipe,) = planned("help")
    first, *others = subprocess.check_output(["sh", "-c", recipe], cwd=ROOT, text=True).strip().split("\n\n")
    assert first.startswith("Start here")
    assert {"demo", "test", "bench-transports"} <= set(re.findall(r"(?m)^  (\S+)", first))
    assert others


@pytest.mark.parametrize("options", [[], ["--targets"]])
def test_the_performance_targets_are_printed_on_request(monkeypatch, capsys, options):
    monkeypatch.setattr("sys.argv", ["benchmarks", "--only", "echo", *options])
    monkeypatch.setattr("signal.signal", lambda *_: None)
    monkeypatch.setattr(command, "_measure", lambda _: made_up({}))
    assert command.main() == 0
    assert ("acceptance" in capsys.readouterr().out) is bool(options)
