"""`rpcfw rules restore` writes back the rules that a server of the release kept when their file was deleted."""

import json
import shutil

from stored_rules import STORED, rules


def main() -> None:
    shutil.copyfile(STORED / "lost" / ".rules.toml.history.json", ".rules.toml.history.json")
    rules("restore", "rules.toml")
    shown = json.loads(rules("show", "rules.toml", "--json"))
    for rule in json.loads((STORED / "rules.json").read_text()):
        assert any(rule.items() <= other.items() for other in shown), rule


if __name__ == "__main__":
    main()
