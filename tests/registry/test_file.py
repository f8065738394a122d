"""Endpoints from a file that changes, is half written, broken, or gone."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Sequence
from pathlib import Path

import pytest

from rpcfw._core.endpoint import Endpoint
from rpcfw.errors import Code, RpcError
from rpcfw.registry import FileRegistry, Registry, open_registry
from rpcfw.registry.file import MAX_FILE_BYTES
from rpcfw.registry.listing_file import read_listing
from rpcfw.testing import registry_contract
from rpcfw.testing._loop.virtual_clock import VirtualClock
from rpcfw.testing.registry_contract import Check, Offers, registration

ORDERS = "shop.Orders"
ONE, TWO = "tcp://10.0.0.1:7000", "tcp://10.0.0.2:7000"
LISTS_ONE = f'[services]\n"{ORDERS}" = ["{ONE}"]\n'
LISTS_TWO = f'[services]\n"{ORDERS}" = ["{TWO}"]\n'


def put(path: Path, text: str) -> None:
    """Put a file in place whole, as programs should."""
    new = path.with_name("new")
    new.write_text(text)
    new.replace(path)


class FilePlace:
    """A file that is replaced on each change."""

    patience_s = 10.0

    def __init__(self, path: Path, interval_s: float = 1.0) -> None:
        self._path = path
        self._interval_s = interval_s
        self._offered: dict[str, list[str]] = {}

    def open(self) -> Registry:
        return FileRegistry(self._path, interval_s=self._interval_s)

    async def offer(self, service: str, endpoints: Sequence[Endpoint]) -> None:
        self._offered[service] = [str(endpoint) for endpoint in endpoints]
        if self._path.suffix == ".json":
            put(self._path, json.dumps({"services": self._offered}))
        else:
            lines = [f'"{name}" = {json.dumps(urls)}' for name, urls in self._offered.items()]
            put(self._path, "\n".join(["[services]", *lines]))


@pytest.mark.parametrize("suffix", [".toml", ".json"])
@pytest.mark.parametrize("check", registry_contract.WATCHING, ids=registry_contract.name_of)
async def test_contract(
    check: Check[Offers], suffix: str, tmp_path: Path, virtual_clock: VirtualClock
) -> None:
    await check(FilePlace(tmp_path / f"services{suffix}"))


async def test_contract_in_real_time_with_threads(tmp_path: Path) -> None:
    await registry_contract.a_watch_shows_each_change(FilePlace(tmp_path / "services.toml", 0.02))


class Watched:
    """A registry of a file, and what its watch has shown."""

    def __init__(self, path: Path) -> None:
        self.registry = FileRegistry(path)
        self.shown: list[list[str]] = []
        self._task = asyncio.create_task(self._read())

    async def _read(self) -> None:
        async for snapshot in self.registry.watch(ORDERS):
            self.shown.append(sorted(str(entry.endpoint) for entry in snapshot))

    async def close(self) -> None:
        await self.registry.close()
        await self._task


async def test_a_file_written_in_place_is_read_once_it_has_settled(
    tmp_path: Path, virtual_clock: VirtualClock
) -> None:
    path = tmp_path / "services.toml"
    path.write_text(LISTS_ONE)
    watched = Watched(path)
    await asyncio.sleep(0.5)
    assert watched.shown == [[ONE]]
    path.write_text("[services]\n")  # a partial write that parses as an empty registry
    await asyncio.sleep(1.0)
    path.write_text(LISTS_TWO + "\n")
    await asyncio.sleep(1.0)
    assert watched.shown == [[ONE]]
    await asyncio.sleep(1.0)
    assert watched.shown == [[ONE], [TWO]]
    assert watched.registry.problem == ""
    await watched.close()


async def test_a_replaced_file_is_read_at_the_next_poll(tmp_path: Path, virtual_clock: VirtualClock) -> None:
    path = tmp_path / "services.toml"
    put(path, LISTS_ONE)
    watched = Watched(path)
    await asyncio.sleep(0.5)
    put(path, LISTS_TWO)
    await asyncio.sleep(1.0)
    assert watched.shown == [[ONE], [TWO]]
    await watched.close()


async def test_a_link_that_is_turned_to_another_file_is_followed(
    tmp_path: Path, virtual_clock: VirtualClock
) -> None:
    (tmp_path / "one.toml").write_text(LISTS_ONE)
    (tmp_path / "two.toml").write_text(LISTS_TWO)
    path, link = tmp_path / "services.toml", tmp_path / "link"
    path.symlink_to("one.toml")
    watched = Watched(path)
    await asyncio.sleep(0.5)
    link.symlink_to("two.toml")
    link.rename(path)
    await asyncio.sleep(1.0)
    assert watched.shown == [[ONE], [TWO]]
    await watched.close()


@pytest.mark.parametrize(
    ("name", "text", "problem"),
    [
        ("s.toml", '[services]\n"a" = [\n', "line 3: "),
        ("s.toml", '[services]\n\n"a" = [x]\n', "line 3: Invalid value"),
        ("s.json", '{"services": {\n "a": [}}', "line 2: Expecting value"),
        ("s.toml", "", "line 1: the 'services' table is missing"),
        ("s.json", "[]", "line 1: the 'services' table is missing"),
        ("s.toml", "[services]\n[service]\n", "line 2: 'service' is not a valid key"),
        (
            "s.toml",
            '[services]\n"a" = []\n"b" = [\n"tcp://x"]',
            "line 4: b: invalid endpoint 'tcp://x': missing port",
        ),
        ("s.toml", '[services."a"]\nendpoint = []\n', "line 2: a: 'endpoint' is not a valid key"),
        (
            "s.toml",
            '[services."a"]\nversion = 2\n',
            'line 2: a: version must be a string such as "1.0", got 2',
        ),
        (
            "s.toml",
            '[services]\n"a" = "tcp://x:1"\n',
            "line 2: a: expected a list of URLs such as [\"tcp://10.0.0.1:7000\"], got 'tcp://x:1'",
        ),
        pytest.param("s.json", "[" * 1_000_000, "values are nested too deeply", id="nested"),
        ("s.toml", "\n\nx = '\xff'", "line 3: not UTF-8; save it as UTF-8"),
        (
            "s.toml",
            '[services]\nshop.Stock = ["tcp://x:1", "tcp://y:1"]\n',
            "line 2: the service name shop.Stock was parsed as nested tables; "
            'quote the name: "shop.Stock" = ["tcp://x:1", "tcp://y:1"]',
        ),
        ("s.toml", "[services.shop.Stock]\nendpoints = []\n", 'quote the name: [services."shop.Stock"]'),
        ("s.toml", '[services]\na.b.C = ["tcp://x:1"]\n', 'quote the name: "a.b.C" = ["tcp://x:1"]'),
        (
            "s.json",
            '{"services": {"a": {"B": []}}}',
            'a.B was parsed as nested tables; quote the name: "a.B": []',
        ),
        (
            "s.toml",
            '[services]\n* = ["tcp://x:1"]\n',
            'line 2: Invalid statement; quote the name: "*" = ["tcp://x:1"]',
        ),
        (
            "s.json",
            '{"services": {\n"a": [],\n"a": []}}',
            "line 3: the key 'a' appears twice; remove the duplicate",
        ),
        ("s.toml", '[services]\n"a" = []\n"a " = []\n', "a: this service is listed twice"),
        ("s.toml", "[Services]\n", "line 1: 'Services' is not a valid key; expected 'services'"),
        (
            "s.toml",
            "format = 2\n[services]\n",
            "line 1: the file was written by a newer version of rpcfw (format version 2",
        ),
        pytest.param(
            "s.toml",
            "#" * (MAX_FILE_BYTES + 1),
            f"is larger than the maximum size of {MAX_FILE_BYTES:,} bytes",
            id="too large",
        ),
    ],
)
async def test_an_invalid_file_keeps_the_previous_entries_and_names_the_line(
    name: str,
    text: str,
    problem: str,
    tmp_path: Path,
    virtual_clock: VirtualClock,
    caplog: pytest.LogCaptureFixture,
) -> None:
    path = tmp_path / name
    good = json.dumps({"services": {ORDERS: [ONE]}}) if name == "s.json" else LISTS_ONE
    put(path, good)
    watched = Watched(path)
    await asyncio.sleep(0.5)
    path.write_bytes(text.encode("latin-1"))
    await asyncio.sleep(10.0)
    assert str(path) in watched.registry.problem
    assert problem in watched.registry.problem
    assert watched.shown == [[ONE]]
    messages = [record.message for record in caplog.records if record.name == "rpcfw.registry"]
    assert messages == [f"{watched.registry.problem}; using the last valid version of the file"]  # once
    put(path, good)
    await asyncio.sleep(1.0)
    assert (watched.registry.problem, watched.shown) == ("", [[ONE]])
    await watched.close()


@pytest.mark.slow_cases
@pytest.mark.parametrize("suffix", [".toml", ".json", ".TOML", ".Json"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
async def test_a_file_is_read_however_editors_save_it(
    suffix: str, encoding: str, line_end: str, tmp_path: Path, virtual_clock: VirtualClock
) -> None:
    text = f'[services]\n\n" {ORDERS} " = [" {ONE} "]\n'
    if suffix.lower() == ".json":
        text = f'{{"services":\n\n{{" {ORDERS} ": [" {ONE} "]}}}}'
    path = tmp_path / f"services{suffix}"
    path.write_bytes(text.replace("\n", line_end).encode(encoding))
    registry = FileRegistry(path)
    watch = registry.watch(ORDERS)
    assert [str(entry.endpoint) for entry in await anext(watch)] == [ONE]
    await registry.close()


async def test_a_file_may_declare_its_format(tmp_path: Path, virtual_clock: VirtualClock) -> None:
    path = tmp_path / "services.toml"
    path.write_text(f"format = 1\n{LISTS_ONE}")
    assert await FileRegistry(path).services() == {ORDERS}


@pytest.mark.parametrize("in_place", [True, False])
async def test_a_change_that_keeps_size_and_time_is_noticed(
    in_place: bool, tmp_path: Path, virtual_clock: VirtualClock
) -> None:
    path = tmp_path / "services.toml"
    path.write_text(LISTS_ONE)
    os.utime(path, ns=(0, 0))
    watched = Watched(path)
    await asyncio.sleep(0.5)
    if in_place:
        path.write_text(LISTS_TWO)
    else:
        put(path, LISTS_TWO)
    os.utime(path, ns=(0, 0))
    await asyncio.sleep(2.0)
    assert watched.shown == [[ONE], [TWO]]
    await watched.close()


async def test_a_file_may_go_and_come_back(tmp_path: Path, virtual_clock: VirtualClock) -> None:
    path = tmp_path / "services.toml"
    watched = Watched(path)
    await asyncio.sleep(0.5)
    assert watched.registry.problem == f"{path} does not exist"
    assert watched.shown == []
    path.write_text(LISTS_ONE)
    await asyncio.sleep(1.0)
    assert (watched.registry.problem, watched.shown) == ("", [[ONE]])
    path.rename(tmp_path / "away")
    await asyncio.sleep(1.0)
    assert watched.registry.problem == f"{path} does not exist"
    (tmp_path / "away").rename(path)
    await asyncio.sleep(1.0)
    assert (watched.registry.problem, watched.shown) == ("", [[ONE]])
    await watched.close()


async def test_a_folder_or_a_pipe_in_its_place_is_a_problem_and_no_hang(
    tmp_path: Path, virtual_clock: VirtualClock
) -> None:
    path = tmp_path / "services.toml"
    os.mkfifo(path)
    watched = Watched(path)
    await asyncio.sleep(0.5)
    assert watched.registry.problem == f"failed to read {path}: not a regular file"
    await watched.close()


async def test_an_unchanged_file_is_not_read_again(
    tmp_path: Path, virtual_clock: VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    import rpcfw.registry.file as module

    path = tmp_path / "services.toml"
    path.write_text(LISTS_ONE)
    read: list[str] = []
    parse = module._parse
    monkeypatch.setattr(module, "_parse", lambda path, *more: read.append(path) or parse(path, *more))  # type: ignore[func-returns-value]
    watched = Watched(path)
    await asyncio.sleep(60.0)
    assert len(read) == 1
    await watched.close()


async def test_the_file_is_not_polled_without_watchers(tmp_path: Path, virtual_clock: VirtualClock) -> None:
    path = tmp_path / "services.toml"
    path.write_text(LISTS_ONE)
    registry = FileRegistry(path)
    watch = registry.watch(ORDERS)
    await anext(watch)
    await watch.aclose()
    await asyncio.sleep(0)
    assert asyncio.all_tasks() == {asyncio.current_task()}
    path.write_text(LISTS_TWO + "\n")
    again = registry.watch(ORDERS)
    assert [str(entry.endpoint) for entry in await anext(again)] == [TWO]
    await registry.close()


async def test_a_second_service_uses_the_contents_already_read(
    tmp_path: Path, virtual_clock: VirtualClock
) -> None:
    path = tmp_path / "services.toml"
    path.write_text('[services."shop.Stock"]\nversion = "2.0"\nendpoints = ["tcp://10.0.0.1:7000"]\n')
    registry = FileRegistry(path)
    orders, stock = registry.watch(ORDERS), registry.watch("shop.Stock")
    assert await anext(orders) == frozenset()
    (entry,) = await anext(stock)
    assert (entry.service, entry.version, str(entry.endpoint)) == ("shop.Stock", "2.0", ONE)
    await registry.close()


async def test_without_watchers_each_service_listing_reads_the_file(
    tmp_path: Path, virtual_clock: VirtualClock
) -> None:
    path = tmp_path / "services.toml"
    registry = FileRegistry(path)
    with pytest.raises(RpcError, match="does not exist") as caught:
        await registry.services()
    assert caught.value.code is Code.UNAVAILABLE
    path.write_text(LISTS_ONE)
    assert await registry.services() == {ORDERS}
    path.write_text('[services]\n"shop.Stock" = ["tcp://10.0.0.1:7000"]\n')
    assert await registry.services() == {"shop.Stock"}
    path.write_text('[services]\n"*" = ["tcp://10.0.0.1:7000"]\n')
    with pytest.raises(RpcError) as caught:
        await registry.services()
    assert caught.value.code is Code.UNIMPLEMENTED
    await registry.close()


async def test_a_rejected_registration_names_the_file_and_the_service(tmp_path: Path) -> None:
    with pytest.raises(RpcError) as caught:
        async with FileRegistry(tmp_path / "s.toml").register(registration()):
            pass
    assert f'add the address to {tmp_path}/s.toml under "shop.Orders"' in caught.value.message


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("file://services.toml", "expected an absolute path with three slashes"),
        ("file:///etc/services.yaml", "must have a .toml or .json extension"),
        ("file:///etc/services.toml?interval_s=0", "interval_s must be a positive number, got 0.0"),
        ("file:///etc/services.toml?interval_s=soon", "'soon'"),
        ("file:///etc/services.toml?every=1", "'every' is not a valid option; only interval_s is supported"),
    ],
)
def test_an_invalid_url_is_rejected_with_the_fix(url: str, message: str) -> None:
    with pytest.raises(ValueError, match="file://") as caught:
        open_registry(url)
    assert message in str(caught.value)


async def test_a_url_may_hold_any_path(tmp_path: Path, virtual_clock: VirtualClock) -> None:
    path = tmp_path / "the services.toml"
    path.write_text(LISTS_ONE)
    registry = open_registry(f"file://{tmp_path}/the%20services.toml?interval_s=0.1")
    assert await registry.services() == {ORDERS}


def test_an_address_needs_no_scheme():
    listing = read_listing("services.toml", b'[services]\nStock = [" 10.0.0.1:7000?zone=a", "[::1]:7001"]')
    urls = {str(entry.endpoint) for entry in listing.registrations("Stock")}
    assert urls == {"tcp://10.0.0.1:7000?zone=a", "tcp://[::1]:7001"}


def test_a_changed_file_keeps_its_unchanged_registrations():
    before = read_listing("services.toml", b'[services]\nStock = ["a:1"]')
    (first,) = before.registrations("Stock")
    after = read_listing("services.toml", b'[services]\nStock = ["a:1", "b:1"]', before)
    assert sum(entry is first for entry in after.registrations("Stock")) == 1
