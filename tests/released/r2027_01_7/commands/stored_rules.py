"""`rpcfw rules` reads every rule that the release wrote, and keeps them when it edits the file."""

import contextlib
import importlib.metadata
import io
import json
import pathlib
import shutil
import sys

STORED = pathlib.Path(__file__).parents[1] / "stored"


def rules(*arguments: str) -> str:
    (command,) = importlib.metadata.entry_points(group="console_scripts", name="rpcfw")
    sys.argv = ["rpcfw", "rules", *arguments]
    with contextlib.redirect_stdout(io.StringIO()) as output:
        try:
            command.load()()
        except SystemExit as end:
            assert not end.code
    return output.getvalue()


def main() -> None:
    shutil.copyfile(STORED / "rules.toml", "rules.toml")
    rules("set", "rules.toml", "shop.Orders", "retries", "2")
    shown = json.loads(rules("show", "rules.toml", "--json"))
    added = {"target": "shop.Orders", "kind": "retries", "value": 2}
    for rule in (*json.loads((STORED / "rules.json").read_text()), added):
        assert any(rule.items() <= other.items() for other in shown), rule


if __name__ == "__main__":
    main()
