"""`rpcfw run --reload`: file changes, and errors in the changed file."""

from __future__ import annotations

import asyncio
import signal
from pathlib import Path
from typing import Any

import pytest

from rpcfw._cli.serve.source_watch import SourceWatch
from tests.cli.conftest import Rpcfw, Start


async def test_files_that_change_together_are_one_change(
    virtual_clock: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("app.py", "gone.py", "notes.txt"):
        (tmp_path / name).write_text("1")
    watch = SourceWatch()
    watch.add([str(tmp_path / "app.py")])
    changes: list[list[str]] = []
    watching = asyncio.create_task(watch.run(lambda names: changes.append(list(names))))

    (tmp_path / "notes.txt").write_text("2")
    (tmp_path / "app.py~").write_text("an editor's copy")
    await asyncio.sleep(0.9)
    assert changes == []

    (tmp_path / "gone.py").unlink()
    await asyncio.sleep(0.15)  # it has looked once since then
    (tmp_path / "new").write_text("new text")
    (tmp_path / "new").rename(tmp_path / "app.py")
    (tmp_path / "package").mkdir()
    (tmp_path / "package" / "__init__.py").write_text("")
    await asyncio.sleep(1)
    assert changes == [["app.py", "gone.py", "package/__init__.py"]]
    watching.cancel()


@pytest.mark.slow
def test_a_change_restarts_the_server_and_an_error_waits_for_the_next_change(
    folder: Path, start: Start, rpcfw: Rpcfw
) -> None:
    module = folder / "app.py"
    module.write_text("from shop import Orders\nimport config\nclass Mine(Orders): ...\n")
    running = start("run", "app.py", "--reload", "--listen", "tcp://127.0.0.1:0")
    running.wait_for("No module named 'config'")
    running.wait_for("will restart when a file changes")
    (folder / "config.py").write_text("")
    running.wait_for("config.py changed: restarting")
    endpoint, pid = running.serving()
    module.write_text("class Mine(\n")
    running.wait_for("'(' was never closed")
    module.write_text("from shop import Orders\nclass Mine(Orders): ...\n")
    again, new = running.serving()
    assert (again, new != pid) == (endpoint, True)
    assert int(rpcfw("call", "shop.Orders.pid", "-e", endpoint).out) == new
    running.signal(signal.SIGINT)
    assert running.code() == 0


def test_reload_is_for_one_process(rpcfw: Rpcfw) -> None:
    done = rpcfw("run", "shop.py", "--reload", "--workers", "2")
    assert (done.code, "cannot be combined with --workers" in done.err) == (2, True)
