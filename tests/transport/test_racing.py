"""Hosts with several addresses, some of them dead: the link is there as soon as one answers."""

from __future__ import annotations

import asyncio
import errno
import socket
from typing import Any

import pytest

import rpcfw
from rpcfw.transport.racing import NEXT_ATTEMPT_S, connect_to_first
from tests.client.cluster.fleet import Desk
from tests.support.virtual_time import VirtualLoop, now, virtual_time

V6, V4 = ["2001:db8::1", "2001:db8::2"], ["192.0.2.1", "192.0.2.2"]


def resolve(monkeypatch: pytest.MonkeyPatch, *addresses: str) -> None:
    """Resolve a name to these addresses, in order, without a real resolver."""

    async def found(self: Any, host: str, port: int, **_: Any) -> list[Any]:
        kinds = [socket.AF_INET6 if ":" in address else socket.AF_INET for address in addresses]
        return [
            (kind, socket.SOCK_STREAM, 6, "", (a, port)) for kind, a in zip(kinds, addresses, strict=True)
        ]

    monkeypatch.setattr(VirtualLoop, "getaddrinfo", found)


class Addresses:
    """What each address does: answers after some seconds, fails, or is silent."""

    def __init__(self, **behaviour: float | OSError | None) -> None:
        self.behaviour = behaviour
        self.tried: list[tuple[str, float]] = []
        self.cancelled: list[str] = []

    async def attempt(self, address: str) -> None:
        self.tried.append((address, round(now(), 3)))
        what = self.behaviour.get(address, None)
        try:
            if isinstance(what, OSError):
                raise what
            await asyncio.sleep(10_000 if what is None else what)
        except asyncio.CancelledError:
            self.cancelled.append(address)
            raise


@pytest.mark.parametrize("dead", ["2001:db8::1", "192.0.2.1"])
def test_a_dead_address_costs_a_quarter_of_a_second(monkeypatch: pytest.MonkeyPatch, dead: str) -> None:
    @virtual_time
    async def scenario() -> None:
        living = "192.0.2.1" if ":" in dead else "2001:db8::1"
        resolve(monkeypatch, dead, living)
        addresses = Addresses(**{living: 0.01})
        await connect_to_first("shop", 7000, addresses.attempt)
        assert now() == pytest.approx(NEXT_ATTEMPT_S + 0.01)
        assert addresses.cancelled == [dead]

    scenario()


def test_an_address_that_refuses_costs_nothing_and_families_take_turns(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    @virtual_time
    async def scenario() -> None:
        resolve(monkeypatch, *V6, *V4)
        refused = ConnectionRefusedError(errno.ECONNREFUSED, "refused")
        addresses = Addresses(**{V6[0]: refused, V4[0]: refused, V6[1]: refused, V4[1]: 0.0})
        await connect_to_first("shop", 7000, addresses.attempt)
        assert addresses.tried == [(V6[0], 0), (V4[0], 0), (V6[1], 0), (V4[1], 0)]

    scenario()


def test_a_slow_address_may_still_be_the_first(monkeypatch: pytest.MonkeyPatch) -> None:
    @virtual_time
    async def scenario() -> None:
        resolve(monkeypatch, *V4)
        addresses = Addresses(**{V4[0]: 0.3, V4[1]: 5.0})
        await connect_to_first("shop", 7000, addresses.attempt)
        assert (now(), addresses.cancelled) == (pytest.approx(0.3), [V4[1]])

    scenario()


def test_the_most_informative_error_is_raised_if_all_addresses_fail(monkeypatch: pytest.MonkeyPatch) -> None:
    @virtual_time
    async def scenario() -> None:
        resolve(monkeypatch, V6[0], V4[0])
        no_route = OSError(errno.ENETUNREACH, "no route")
        addresses = Addresses(
            **{V6[0]: no_route, V4[0]: ConnectionRefusedError(errno.ECONNREFUSED, "refused")}
        )
        with pytest.raises(ConnectionRefusedError):
            await connect_to_first("shop", 7000, addresses.attempt)

    scenario()


def test_cancelling_ends_all_attempts(monkeypatch: pytest.MonkeyPatch) -> None:
    @virtual_time
    async def scenario() -> None:
        resolve(monkeypatch, *V4)
        addresses = Addresses()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(connect_to_first("shop", 7000, addresses.attempt), 1)
        assert sorted(addresses.cancelled) == V4

    scenario()


@pytest.mark.parametrize("scheme", ["tcp", "tls"])
@pytest.mark.parametrize(
    ("attempt_s", "expected"),
    [
        (None, "resolving the name shop.test timed out after 3 s; check this host's resolver"),
        (1, "timed out after 1 s while resolving its name"),
    ],
)
@virtual_time
async def test_a_lookup_that_times_out_is_named_as_the_cause(scheme, attempt_s, expected, monkeypatch):
    monkeypatch.setattr(VirtualLoop, "getaddrinfo", lambda *_, **__: asyncio.sleep(60))
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: [])  # for the lookup in the background
    options = rpcfw.ConnectionOptions(attempt_s=attempt_s)
    async with rpcfw.connect(f"{scheme}://shop.test:7000", options=options, retry=None) as client:
        with pytest.raises(rpcfw.RpcError, match=expected):
            await client.stub(Desk).who()
