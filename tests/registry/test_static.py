"""Endpoints that never change."""

from __future__ import annotations

import weakref
from collections.abc import Sequence

import pytest

from rpcfw._core.endpoint import Endpoint
from rpcfw.errors import Code, RpcError
from rpcfw.registry import Registry, StaticRegistry, open_registry
from rpcfw.testing import registry_contract
from rpcfw.testing._loop.virtual_clock import VirtualClock
from rpcfw.testing.registry_contract import Check, Offers, registration


class StaticPlace:
    """What is offered is said by the next registry; one that is open does not change."""

    patience_s = 10.0

    def __init__(self) -> None:
        self._offered: dict[str, Sequence[Endpoint]] = {}

    def open(self) -> Registry:
        return StaticRegistry(self._offered)

    async def offer(self, service: str, endpoints: Sequence[Endpoint]) -> None:
        self._offered[service] = endpoints


@pytest.mark.parametrize(
    "check",
    [
        check
        for check in registry_contract.WATCHING
        if check is not registry_contract.a_watch_shows_each_change
    ],
    ids=registry_contract.name_of,
)
async def test_contract(check: Check[Offers], virtual_clock: VirtualClock) -> None:
    await check(StaticPlace())


async def urls(registry: Registry, service: str) -> list[str]:
    snapshot = await anext(registry.watch(service))
    assert all(entry.service == service for entry in snapshot)
    return sorted(str(entry.endpoint) for entry in snapshot)


async def test_a_list_of_urls_offers_every_service_with_weights_and_labels() -> None:
    registry = StaticRegistry(
        ["tcp://10.0.0.1:7000?weight=3&zone=a", Endpoint.parse("unix:///run/shop.sock")]
    )
    for service in ("shop.Orders", "shop.Stock"):
        assert await urls(registry, service) == [
            "tcp://10.0.0.1:7000?weight=3&zone=a",
            "unix:///run/shop.sock",
        ]
    with pytest.raises(RpcError, match=r"cannot list services because .* have no service name") as caught:
        await registry.services()
    assert caught.value.code is Code.UNIMPLEMENTED
    await registry.close()


async def test_a_mapping_has_a_list_for_each_service_and_one_for_the_others() -> None:
    listed: dict[str, list[str | Endpoint]] = {"shop.Orders": ["tcp://10.0.0.1:7000"], "shop.Idle": []}
    registry = StaticRegistry(listed)
    assert await urls(registry, "shop.Orders") == ["tcp://10.0.0.1:7000"]
    assert await urls(registry, "shop.Stock") == []
    assert await registry.services() == {"shop.Orders"}
    listed["*"] = ["tcp://10.0.0.9:7000"]
    other = StaticRegistry(listed)
    assert await urls(other, "shop.Orders") == ["tcp://10.0.0.1:7000"]
    assert await urls(other, "shop.Idle") == []
    assert await urls(other, "shop.Stock") == ["tcp://10.0.0.9:7000"]


async def test_labels_that_name_local_files_are_kept_in_static_entries() -> None:
    assert await urls(StaticRegistry(["tls://10.0.0.1:7000?ca=/etc/ca.pem"]), "shop.Orders") == [
        "tls://10.0.0.1:7000?ca=%2Fetc%2Fca.pem"
    ]


async def test_a_rejected_registration_says_where_to_write() -> None:
    with pytest.raises(RpcError) as caught:
        async with StaticRegistry([]).register(registration()):
            pass
    assert caught.value.code is Code.FAILED_PRECONDITION
    assert (
        "cannot register tcp://127.0.0.1:7001 because the static registry is read-only"
        in caught.value.message
    )


async def test_a_url_lists_addresses() -> None:
    registry = open_registry("static://10.0.0.1:7000,[::1]:7001?scheme=tls&zone=a")
    assert await urls(registry, "shop.Orders") == ["tls://10.0.0.1:7000?zone=a", "tls://[::1]:7001?zone=a"]
    assert await urls(open_registry("static://10.0.0.1:7000"), "any") == ["tcp://10.0.0.1:7000"]


@pytest.mark.parametrize(
    ("listed", "message"),
    [
        (["tcp://10.0.0.1"], "*: invalid endpoint 'tcp://10.0.0.1': missing port"),
        (["tcp://10.0.0.1:1", "tcp://10.0.0.1:1?weight=2"], "*: tcp://10.0.0.1:1 is listed twice"),
        (
            {"shop.Orders": "tcp://10.0.0.1:7000"},
            "shop.Orders: expected a list of URLs such as [\"tcp://10.0.0.1:7000\"], got 'tcp://10.0.0.1:7000'",
        ),
        ({"shop.Orders": [7000]}, "shop.Orders: invalid endpoint 7000"),
        (
            (f"mem://{number}" for number in range(50_001)),
            "too many endpoints: got 50,001, but the limit is 50,000",
        ),
    ],
)
def test_invalid_entries_are_rejected_by_name(listed: list[str], message: str) -> None:
    with pytest.raises(ValueError, match=":") as caught:
        StaticRegistry(listed)
    assert message in str(caught.value)


@pytest.mark.parametrize("query", ["", "?zone=a"])
async def test_a_comma_after_the_last_address_is_ignored(query: str) -> None:
    registry = open_registry(f"static://a:1,b:2,{query}")
    assert await urls(registry, "any") == [f"tcp://a:1{query}", f"tcp://b:2{query}"]


def test_a_url_without_addresses_is_rejected() -> None:
    with pytest.raises(
        ValueError, match=r"URL 'static://'; expected a list of addresses, such as static://10\.0\.0\.1"
    ):
        open_registry("static://")


@pytest.mark.parametrize(
    "addresses",
    [
        "10.0.0.1:7000?zone=eu,10.0.0.2:7000?zone=us",
        "10.0.0.1:7000?zone=eu,10.0.0.2:7000",
        "10.0.0.1:7000?zone=eu,10.0.0.2:7000/",
        "10.0.0.1:7000?canary,10.0.0.2:7000",
        "10.0.0.1:7000?zone=eu, stock.example:7000 ,10.0.0.3:7000",
        "10.0.0.1:7000?zone=eu,[fd00::2]:7000&tag=a",
        "10.0.0.1:7000?zone=eu,tcp://10.0.0.2:7000",
        "10.0.0.1:7000?weight=3,10.0.0.2:7000?weight=1",
        "10.0.0.1:7000?admin=10.0.0.1:80,10.0.0.2:7000?admin=10.0.0.2:80",
    ],
)
def test_an_address_after_the_options_is_rejected(addresses: str) -> None:
    with pytest.raises(ValueError, match=r":7000/? follows the options.* separate URLs"):
        open_registry(f"static://{addresses}")


@pytest.mark.parametrize("value", ["a,b", "a:1,b:2", "a%2Cb:2", "why?"])
async def test_a_label_can_contain_commas_and_addresses(value: str) -> None:
    snapshot = await anext(open_registry(f"static://10.0.0.1:7000,10.0.0.2:7000?note={value}").watch("any"))
    assert [entry.endpoint.labels["note"] for entry in snapshot] == [value.replace("%2C", ",")] * 2


async def test_the_last_scheme_of_a_url_applies() -> None:
    registry = open_registry("static://10.0.0.1:7000?scheme=udp&scheme=tls")
    assert await urls(registry, "shop.Orders") == ["tls://10.0.0.1:7000"]


async def test_services_that_are_no_longer_watched_use_no_memory() -> None:
    registry = StaticRegistry(["tcp://10.0.0.1:7000"])
    watch = registry.watch("shop.Orders")
    snapshot = weakref.ref(await anext(watch))
    await watch.aclose()
    assert snapshot() is None
