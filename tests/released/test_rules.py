"""Rules that a release wrote load unchanged, and today's edits write nothing that is new to the latest release."""

import json
import shutil
import tomllib

import pytest

from rpcfw.config.opening import open_source
from rpcfw.config.rules.editing import list_rules, set_rule, undo_change, unset_rule
from rpcfw.config.rules.history import read_history
from tests.config.rules.fleet import read_rules
from tests.released.releases import LATEST, RELEASES

STORED = [path for release in RELEASES for path in release.glob("stored/rules.toml")]


@pytest.mark.parametrize("stored", STORED, ids=lambda path: path.parts[-3])
async def test_the_rules_of_the_release_are_listed(stored, tmp_path):
    source = open_source(shutil.copyfile(stored, tmp_path / "rules.toml"))
    rules = list_rules(await read_rules(source))
    assert [rule._asdict() for rule in rules] == json.loads(stored.with_suffix(".json").read_text())


@pytest.mark.slow
@pytest.mark.parametrize("restore", ["set", "undo"])
async def test_rewriting_every_rule_gives_the_document_of_the_latest_release(restore, tmp_path):
    stored = LATEST / "stored" / "rules.toml"
    source = open_source(path := shutil.copyfile(stored, tmp_path / "rules.toml"))
    rules = list_rules(await read_rules(source))
    for target, kind, key, value in rules:
        assert await unset_rule(source, target, kind, key, expected=value)
        if restore == "set":
            await set_rule(source, target, kind, value, key)
        else:
            await undo_change(source, (await read_history(source))[0].id)
    assert tomllib.loads(path.read_text()) == tomllib.loads(stored.read_text())
    # A release that reads the whole folder skips hidden files.
    assert [each for each in tmp_path.iterdir() if not each.name.startswith(".")] == [path]


@pytest.mark.parametrize(
    "stored",
    [path for path in STORED if path.with_name("rules_history.json").exists()],
    ids=lambda path: path.parts[-3],
)
async def test_the_history_of_the_release_is_listed_and_continued(stored, tmp_path):
    for name in ("rules.toml", ".rules.toml.history.json"):
        shutil.copyfile(stored.with_name(name), tmp_path / name)
    source, listed = (
        open_source(tmp_path / "rules.toml"),
        json.loads(stored.with_name("rules_history.json").read_text()),
    )
    changes = await read_history(source)
    assert [{key: getattr(change, key) for key in listed[0]} for change in changes] == listed
    last = changes[0]
    await undo_change(source, last.id)
    undone, *earlier = await read_history(source)
    assert (undone.id, undone.rule, undone.value, earlier) == (last.id + 1, last.rule, last.previous, changes)
