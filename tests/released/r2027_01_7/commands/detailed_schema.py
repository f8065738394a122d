"""`rpcfw check` finds changes with the optional entries of the release's schema files, and none in the same source."""

import contextlib
import importlib.metadata
import io
import pathlib
import sys

RELEASE = pathlib.Path(__file__).parents[1]
SCHEMA = RELEASE / "stored" / "detailed_schema.json"
SOURCE = RELEASE / "programs" / "bakery" / "loyalty.py"
EDITS = [
    ("BASIC = 1\n    GOLD = 2", "BASIC = 2\n    GOLD = 1", "GOLD"),
    ("max_digits=8", "max_digits=6", "max_digits"),
    ("strip_name", "trim_name", "strip_name"),
    ("count: int = 1", "count: int = 2", "count"),
    ("    @rpcfw.guard(is_open)\n", "", "is_open"),
    ("join_club", "enroll", "join_club"),
]
"""The old text, the new text, and a name that the report of that change contains."""


def check(schema: pathlib.Path, source: pathlib.Path) -> tuple[int, str]:
    (command,) = importlib.metadata.entry_points(group="console_scripts", name="rpcfw")
    sys.argv = ["rpcfw", "check", str(schema), str(source)]
    status = 0
    with contextlib.redirect_stdout(io.StringIO()) as output:
        try:
            command.load()()
        except SystemExit as end:
            status = end.code or 0
    return status, output.getvalue()


def main() -> None:
    status, unchanged = check(SCHEMA, SOURCE)
    assert status == 0, unchanged
    text = SOURCE.read_text()
    for old, new, _ in EDITS:
        text = text.replace(old, new)
    edited = pathlib.Path("loyalty.py")
    edited.write_text(text)
    status, changed = check(SCHEMA, edited)
    assert status == 5, changed
    for _, _, name in EDITS:
        assert name in changed, changed
        assert name not in unchanged, unchanged


if __name__ == "__main__":
    main()
