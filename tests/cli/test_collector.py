"""`rpcfw run` postpones garbage collection during its own imports, but not for the application."""

import subprocess
import sys

import pytest

from tests.cli.conftest import RPCFW, TIMEOUT_S

APP = "import gc\nprint(gc.get_threshold(), gc.get_freeze_count() > 10_000)\nraise SystemExit(1)\n"


@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["--worker-timeout", "30"]], ids=["alone", "in a worker"])
def test_the_application_is_imported_with_the_usual_thresholds_after_a_freeze(tmp_path, options):
    (tmp_path / "app.py").write_text(APP)
    usual = subprocess.check_output([sys.executable, "-c", "import gc; print(gc.get_threshold())"], text=True)
    command = [*RPCFW, "run", "app.py", "--listen", "tcp://127.0.0.1:0", *options]
    done = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
    )
    assert done.stdout.splitlines()[0] == f"{usual.strip()} True"
