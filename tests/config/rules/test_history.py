"""The history of traffic rules, in a file and in every store."""

import asyncio
import contextlib
import itertools
import uuid

import pytest

from rpcfw.config import ConfigError, TrafficRules
from rpcfw.config.opening import open_source
from rpcfw.config.rules import history
from rpcfw.config.rules.editing import StaleRule, list_rules, set_rule, undo_change, unset_rule
from rpcfw.config.rules.history import BY_HAND, read_history
from tests.config.rules.fleet import SERVICE, Store, closing, read_rules
from tests.config.test_stores import Store as Server
from tests.registry.servers import Etcd, Redis, ZooKeeper, owned

pytestmark = pytest.mark.scenarios

STORES = {"etcd": Etcd, "redis": Redis, "zookeeper": ZooKeeper}


@pytest.fixture(scope="module")
def servers():
    with contextlib.ExitStack() as stack:
        yield {scheme: stack.enter_context(owned(kind())) for scheme, kind in STORES.items()}


@pytest.fixture(params=["file", *(pytest.param(name, marks=pytest.mark.integration) for name in STORES)])
async def source(request, tmp_path):
    location = tmp_path / "rules.toml"
    if request.param in STORES:
        await (server := request.getfixturevalue("servers")[request.param]).start()
        location = f"{request.param}://127.0.0.1:{server.port}/x{uuid.uuid4().hex}/rules.toml"
    yield (source := open_source(location))
    await source.close()


async def changes(source):
    return [(each.author, each.previous, each.value) for each in reversed(await read_history(source))]


async def by_hand(source, **rules):
    await source.update(lambda _: {"rpcfw": {"rules": {"services": {SERVICE: rules}}}})


async def test_undoing_every_change_restores_every_state(source):
    await by_hand(source, weight={"tcp://10.0.0.1:7000?zone=a": 5}, **{"timeout-s": 2})
    states = []
    for kind, key, value in (
        ("timeout_s", None, 1),
        ("weight", "10.0.0.1:7000", 0),
        ("disabled", "10.0.0.1:7000", False),
        ("canary", None, {"percent": 10, "version": "2", "labels": {}}),
        ("route", "Acme", {"metadata": {"Tenant": "a"}, "version": "2"}),
        ("canary", None, None),
    ):
        states.append(await read_rules(source))
        await (
            unset_rule(source, SERVICE, kind)
            if value is None
            else set_rule(source, SERVICE, kind, value, key)
        )
    for change, state in zip(await read_history(source), reversed(states), strict=True):
        await undo_change(source, change.id)
        assert await read_rules(source) == state
        with pytest.raises(StaleRule):
            await undo_change(source, change.id)


async def test_concurrent_writers_are_recorded_in_order(source, monkeypatch):
    monkeypatch.setattr(history, "_TIMEOUT_S", 60)
    monkeypatch.setattr(history, "_LEASE_S", 60)

    async def write(number):
        await set_rule(source, SERVICE, "retries", number, author=str(number))
        await read_history(source)

    await asyncio.gather(*map(write, range(5)))
    found = await changes(source)
    assert sorted((author, value) for author, _, value in found) == [(str(n), n) for n in range(5)]
    assert [each[1] for each in found] == [None, *(each[2] for each in found[:-1])]
    assert list_rules(await read_rules(source))[0].value == found[-1][2]


async def test_only_one_of_two_edits_of_the_same_value_succeeds(source):
    edits = (set_rule(source, SERVICE, "retries", number, expected=None) for number in (1, 2))
    outcomes = await asyncio.gather(*edits, return_exceptions=True)
    assert sum(isinstance(each, StaleRule) for each in outcomes) == len(await changes(source)) == 1


@pytest.mark.slow_cases
@pytest.mark.parametrize("event", ["crash", "reader", "writer"])
@pytest.mark.parametrize("writes", [1, 2])
async def test_a_writer_can_crash_or_pause_between_its_writes(source, monkeypatch, writes, event):
    await set_rule(source, SERVICE, "retries", 1, author="a")
    update, count = type(source).update, itertools.count(1)

    async def interrupted(self, change):
        await update(self, change)
        if next(count) == writes:
            if event == "crash":
                raise ZeroDivisionError
            await (
                read_history(source)
                if event == "reader"
                else set_rule(source, SERVICE, "retries", 3, author="c")
            )

    monkeypatch.setattr(type(source), "update", interrupted)
    monkeypatch.setattr(history, "_LEASE_S", 0)
    with contextlib.suppress(ZeroDivisionError):
        await set_rule(source, SERVICE, "retries", 2, author="b")
    await set_rule(source, SERVICE, "retries", 4, author="d")
    order = {"crash": ("14", "124"), "reader": ("124", "124"), "writer": ("1324", "1234")}[event][writes - 1]
    assert await changes(source) == [
        (" abcd"[new], old, new) for old, new in itertools.pairwise([None, *map(int, order)])
    ]


async def test_changes_by_hand_are_recorded_once_and_can_be_undone(source):
    await set_rule(source, SERVICE, "retries", 1, author="a")
    await by_hand(source, retries=2)
    await set_rule(source, SERVICE, "retries", 3, author="a")
    await by_hand(source, retries="many")
    assert await read_history(source) == await read_history(source)
    await undo_change(source, 4, author="b")
    assert (await changes(source))[1:] == [
        (BY_HAND, 1, 2),
        ("a", 2, 3),
        (BY_HAND, 3, "many"),
        ("b", "many", 3),
    ]


@pytest.mark.parametrize("damage", [{"format": 2}, {"format": 1, "changes": 3}, {"other": "data"}])
async def test_an_unusable_history_is_kept_and_does_not_block_a_change(source, damage, caplog):
    await source.sibling("history").update(lambda _: damage)
    await set_rule(source, SERVICE, "retries", 1)
    assert list_rules(await read_rules(source))[0].value == 1
    assert "cannot record" in caplog.text
    with pytest.raises(ConfigError, match="history"):
        await read_history(source)


@pytest.mark.parametrize(("limit", "size"), [("MAX_CHANGES", 2), ("MAX_BYTES", 300)])
async def test_the_history_is_bounded(source, monkeypatch, limit, size):
    monkeypatch.setattr(history, limit, size)
    for number in (1, 2, 3, 4, 4):
        await set_rule(source, SERVICE, "retries", number, author="a")
    assert [each.id for each in await read_history(source)] == [4, 3]


async def test_a_custom_source_is_editable_without_a_history():
    await set_rule(store := Store(), SERVICE, "retries", 1, expected=None)
    with pytest.raises(StaleRule, match="is now 1"):
        await unset_rule(store, SERVICE, "retries", expected=2)
    assert await read_history(store) == []


async def test_undo_does_not_remove_an_equal_change_of_another_author(source):
    await set_rule(source, SERVICE, "retries", 1, author="ada")
    await unset_rule(source, SERVICE, "retries", author="ada")
    await set_rule(source, SERVICE, "retries", 1, author="bob")
    with pytest.raises(StaleRule, match="bob has changed this rule since, in change 3"):
        await undo_change(source, 1, author="ada")


async def test_an_edit_of_an_emptied_file_keeps_its_rules_or_fails(tmp_path):
    source = open_source(path := tmp_path / "rules.toml")
    await set_rule(source, SERVICE, "retries", 1)
    await source.read()
    path.write_text("")
    assert len(await read_history(open_source(path))) == 1
    with pytest.raises(ConfigError, match="processes keep its rules"):
        await set_rule(open_source(path), SERVICE, "timeout_s", 2)
    await set_rule(source, SERVICE, "timeout_s", 2)
    assert {rule.kind for rule in list_rules(await read_rules(source))} == {"retries", "timeout_s"}


async def test_a_table_can_be_added_below_a_dotted_key(tmp_path):
    (path := tmp_path / "rules.toml").write_text(f'[rpcfw.rules.services]\n"{SERVICE}".retries = 1 # why\n')
    await set_rule(source := open_source(path), SERVICE, "disabled", True, "mem://a")
    await set_rule(source, SERVICE, "route", {"labels": {"zone": "eu"}}, "near")
    assert (len(list_rules(await read_rules(source))), "# why" in path.read_text()) == (3, True)


@pytest.mark.parametrize("has_history", [False, True])
async def test_an_edit_of_a_truncated_file_fails(tmp_path, has_history):
    (path := tmp_path / "rules.toml").write_text(
        text := f'[rpcfw.rules.services."{SERVICE}"]\ntimeout_s = 15\nretries = 1\n'
    )
    source = open_source(path)
    await (set_rule(source, SERVICE, "retries", 2) if has_history else source.read())
    path.write_text(text[: text.index("5")])
    with pytest.raises(ConfigError, match="looks truncated"):
        await set_rule(source, SERVICE, "force", True)


async def test_cut_settings_block_an_edit_but_a_file_without_a_final_line_break_does_not(tmp_path):
    (path := tmp_path / "rules.toml").touch()
    await set_rule(open_source(path), SERVICE, "retries", 1)
    path.write_text(path.read_text() + "[shop]\nlimit = 5000\n")
    await set_rule(open_source(path), SERVICE, "retries", 2)
    path.write_text(path.read_text()[:-3])
    with pytest.raises(ConfigError, match="looks truncated"):
        await set_rule(open_source(path), SERVICE, "retries", 3)
    path = tmp_path / "other.toml"
    for rules in ("retries = 1\ntimeout_s = 1", "retries = 1"):
        path.write_text(f'[rpcfw.rules]\nformat = 1\n[rpcfw.rules.services."{SERVICE}"]\n{rules}')
        await set_rule(open_source(path), SERVICE, "retries", 2)


async def test_an_edit_of_a_deleted_file_keeps_its_rules_or_fails(tmp_path):
    await set_rule(reader := open_source(path := tmp_path / "rules.toml"), SERVICE, "retries", 1)
    await reader.read()
    path.unlink()
    with pytest.raises(ConfigError, match="processes keep its rules, because the file is missing"):
        await set_rule(open_source(path), SERVICE, "timeout_s", 1)
    assert not path.exists()
    await set_rule(reader, SERVICE, "timeout_s", 1)
    assert len(list_rules(await read_rules(reader))) == 2
    path.write_text("# cleared\n")
    await set_rule(open_source(path), SERVICE, "force", True)
    assert [rule.kind for rule in list_rules(await read_rules(open_source(path)))] == ["force"]


@pytest.mark.integration
@pytest.mark.parametrize("scheme", STORES)
@pytest.mark.parametrize("loss", ["key", "all", "all, with a cache"])
async def test_an_edit_of_a_missing_key_fails_if_processes_are_known_to_keep_it(
    servers, scheme, loss, tmp_path
):
    await servers[scheme].start()
    server, key = Server(scheme, servers[scheme]), f"x{uuid.uuid4().hex}/rules.json"
    url = server.url(key, f"?cache={tmp_path}" if "cache" in loss else "")
    async with closing(open_source(url)) as source:
        await set_rule(source, SERVICE, "retries", 1)
    async with TrafficRules(url).server_lifespan():
        pass
    for each in [key] if loss == "key" else [key, f"{key}.history"]:
        await server.write(None, each)
    async with closing(open_source(url)) as source:
        if "cache" in loss or (loss, scheme) == ("key", "redis"):
            await read_history(source)
            with pytest.raises(ConfigError, match="processes keep its rules, because the key"):
                await set_rule(source, SERVICE, "timeout_s", 1)
            assert await source.read() == {}
            await server.write(b"", key)
        await set_rule(source, SERVICE, "timeout_s", 1)
        assert [rule.kind for rule in list_rules(await read_rules(source))] == ["timeout_s"]
