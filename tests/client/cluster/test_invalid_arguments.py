"""Errors for invalid arguments to clients, servers and their policies."""

from __future__ import annotations

import dataclasses
import datetime
import functools
import math
import re
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import rpcfw
import rpcfw.blocking
from rpcfw._core.call import Call, Handler
from rpcfw.balancer import ConsistentHash, PowerOfTwo, RoundRobin, by_argument, by_metadata
from rpcfw.breaker import ConsecutiveFailures
from rpcfw.detector import HeartbeatTimeout, Outlier, OutlierRules, PhiAccrual
from rpcfw.middleware import AdaptiveLimit, RateLimit, Retry
from rpcfw.router import PreferZone
from tests.support.contract import Service

URL = "tcp://127.0.0.1:7000"
connect: Any = functools.partial(rpcfw.connect, URL)
to_any: Any = rpcfw.connect
options: Any = rpcfw.ClusterOptions
server: Any = functools.partial(rpcfw.Server, listen=[URL])
route: Any = rpcfw.CallRoute


async def _wraps(call: Call) -> None:
    """A handler where a middleware is wanted."""


MISTAKES: list[tuple[Callable[[], Any], str]] = [
    # the balancer, of a client of one endpoint and of several
    (
        lambda: connect(balancer=RoundRobin),
        "balancer=<class RoundRobin> is a class, not an instance; use RoundRobin()",
    ),
    (
        lambda: to_any(URL, "tcp://127.0.0.1:7001", balancer=PowerOfTwo),
        "is a class, not an instance; use PowerOfTwo()",
    ),
    (lambda: connect(balancer=ConsistentHash), "is a class, not an instance; use ConsistentHash(key)"),
    (lambda: connect(balancer=Retry), "balancer=<class Retry> is a class, not an instance; use RoundRobin()"),
    (
        lambda: connect(balancer="round_robin"),
        "balancer='round_robin' has no method pick(); expected an object such as RoundRobin()",
    ),
    # middleware, of clients and of servers
    (
        lambda: connect(middleware=Retry()),
        "middleware=<Retry object> is not a list; use middleware=[Retry(...)]",
    ),
    (lambda: connect(middleware=Retry), "middleware=<class Retry> is not a list; use middleware=[Retry()]"),
    (
        lambda: connect(middleware=[Retry]),
        "middleware[0]=<class Retry> is a class, not an instance; use Retry()",
    ),
    (
        lambda: connect(middleware=[Retry(), RateLimit]),
        "middleware[1]=<class RateLimit> is a class, not an instance; use RateLimit(ra",
    ),
    (lambda: connect(middleware=[AdaptiveLimit]), "is a class, not an instance; use AdaptiveLimit()"),
    (lambda: connect(middleware=["retry"]), "middleware[0]='retry' is not callable; expected middleware"),
    (lambda: connect(middleware=[_wraps]), "is a coroutine function; use a regular function"),
    (lambda: server(middleware=AdaptiveLimit()), "is not a list; use middleware=[AdaptiveLimit(...)]"),
    (lambda: server(middleware=[RateLimit]), "is a class, not an instance; use RateLimit(rate_per_s)"),
    # options
    (lambda: connect(cluster={"heartbeat_s": 1}), "cluster={'heartbeat_s': 1} is not an instance of"),
    (lambda: connect(cluster={"heartbeat_s": 1}), "use ClusterOptions(heartbeat_s=1)"),
    (
        lambda: connect(cluster=options),
        "cluster=<class ClusterOptions> is not an instance of ClusterOptions",
    ),
    (
        lambda: connect(options=options()),
        "is not an instance of ConnectionOptions; use ConnectionOptions()",
    ),
    (lambda: connect(options={}), "options={} is not an instance of ConnectionOptions"),
    (lambda: connect(transports=["tcp"]), "transports=['tcp'] is not a dict"),
    (lambda: server(limits={"max_running": 5}), "use Limits(max_running=5)"),
    (lambda: server(grace_s="5"), "grace_s='5' is a string, not a number; use 5"),
    (
        lambda: rpcfw.Server(listen=URL),
        f"listen must be a list of endpoints, got '{URL}'; use `listen=['{URL}']`",
    ),
    # how nodes are watched and chosen
    (lambda: options(routers=PreferZone("eu")), "is not a list; use routers=[PreferZone(...)]"),
    (
        lambda: options(routers=[PreferZone]),
        "routers[0]=<class PreferZone> is a class, not an instance; use PreferZone(zone)",
    ),
    (lambda: options(routers="eu"), "routers='eu' is not a list; use routers=[PreferZone(\"eu\")]"),
    (lambda: options(routers=["eu"]), "routers[0]='eu' has no method route()"),
    (
        lambda: options(breaker=ConsecutiveFailures()),
        "each node needs its own instance; use breaker=lambda: Consec",
    ),
    (
        lambda: options(method_breaker=ConsecutiveFailures(3)),
        "method_breaker=lambda: ConsecutiveFailures(...)",
    ),
    (
        lambda: options(breaker=RoundRobin),
        "has no method enter(); expected a factory function, such as breaker=FailureRatio",
    ),
    (
        lambda: options(breaker=5),
        "breaker=5 is not a factory function; use breaker=FailureRatio",
    ),
    (
        lambda: options(detector=HeartbeatTimeout(1.0)),
        "each node needs its own instance; use detector=lambda: HeartbeatTimeout(...)",
    ),
    (lambda: options(detector=PhiAccrual), "use detector=lambda: PhiAccrual(interval_s)"),
    (
        lambda: options(detector=lambda node: HeartbeatTimeout(1.0)),
        "must be callable without arguments (missing a required argument:",
    ),
    (lambda: options(outlier=Outlier), "outlier=<class Outlier> is not an instance of OutlierRules"),
    (
        lambda: options(outlier=OutlierRules),
        "outlier=<class OutlierRules> is not an instance of OutlierRules",
    ),
    (lambda: options(outlier=lambda: Outlier(OutlierRules())), "use OutlierRules(), or None"),
    (lambda: options(outlier={"consecutive": 2}), "use OutlierRules(consecutive=2)"),
    (lambda: options(on_event=[]), "on_event must be a function that takes an event, got []"),
    (lambda: options(is_failure=True), "is_failure must be a function that takes an error, got True"),
    # numbers
    (lambda: connect(timeout_s="5"), "timeout_s='5' is a string, not a number; use 5"),
    (lambda: connect(timeout_s="5s"), "timeout_s='5s' is a string, not a number; use 5"),
    (lambda: connect(timeout_s="long"), "timeout_s='long' is a string, not a number; pass an int or a float"),
    (lambda: connect(timeout_s=datetime.timedelta(seconds=2)), "is not a number; use 2"),
    (lambda: connect(timeout_s=True), "timeout_s=True is not a number"),
    (lambda: options(heartbeat_s="3"), "heartbeat_s='3' is a string, not a number; use 3"),
    (lambda: options(wait_s=None), "wait_s=None is not a number; pass an int or a float"),
    (
        lambda: options(stale_node_grace_s=math.nan),
        "stale_node_grace_s must be a non-negative number of seconds, got nan",
    ),
    (lambda: options(subset="2"), "subset='2' is a string, not a number; use 2"),
    # servers
    (lambda: to_any(None), "server must be an endpoint or a registry, got None; use a URL such as"),
    (lambda: to_any(URL, None), "server must be an endpoint or a registry, got None"),
    (
        lambda: to_any(7000),
        'server must be an endpoint or a registry, got 7000; use a URL such as "tcp://127.0.0.1:7000"',
    ),
    (lambda: to_any({"tcp": 7000}), "server must be an endpoint or a registry, got {'tcp': 7000}"),
    (lambda: to_any(rpcfw.Registry), "is a class, not an instance; use "),
    (lambda: to_any(object()), "has no method watch(); expected an object such as open_registry("),
    (
        lambda: to_any(""),
        "'' is neither an endpoint nor a registry: the URL must start with one of tcp://, tls://",
    ),
    (lambda: to_any("127.0.0.1:7000"), "; did you mean tcp://127.0.0.1:7000?"),
    (lambda: to_any("zerconf://"), "did you mean zeroconf://?"),
    (lambda: to_any("zerconf://"), "dns://, etcd://, file://, kubernetes://, redis://"),
    (lambda: to_any("tpc://127.0.0.1:7000"), "did you mean tcp://?"),
    (lambda: to_any("http://127.0.0.1:7000"), "grpcs:// for a server, or dns://"),
    (lambda: rpcfw.Client(URL), f"got '{URL}'; for a single endpoint, use connect('{URL}')"),
    # stubs and routes
    (
        lambda: connect().stub("shop.Inventory"),
        "not its name; use stub(Inventory) instead, or use rpcfw.generic to call methods by name",
    ),
    (lambda: route(pinned=7000), 'a URL such as "tcp://10.0.0.1:7000", got 7000'),
]


@pytest.mark.slow_cases
@pytest.mark.parametrize(("make", "words"), MISTAKES, ids=[words for _, words in MISTAKES])
def test_an_invalid_argument_is_reported_with_its_value_and_the_fix(
    make: Callable[[], Any], words: str
) -> None:
    with pytest.raises((TypeError, ValueError), match=re.escape(words)):
        make()


def test_a_route_pinned_to_an_endpoint_is_pinned_to_its_address() -> None:
    endpoint = rpcfw.Endpoint.parse(f"{URL}?weight=3&zone=eu")
    assert rpcfw.CallRoute(pinned=endpoint).pinned == URL
    assert rpcfw.CallRoute(pinned=f"{URL}?weight=3").pinned == URL
    assert rpcfw.CallRoute(pinned=URL).pinned == URL
    assert rpcfw.CallRoute().pinned is None


class Wrapping:
    """A middleware as a class whose objects are handlers."""

    def __init__(self, handler: Handler) -> None:
        self.handler = handler

    async def __call__(self, call: Call) -> Any:
        return await self.handler(call)


def plain(handler: Handler) -> Handler:
    def pass_on(call: Call) -> Awaitable[Any]:
        return handler(call)

    return pass_on


class Fixed:
    """A balancer that derives from nothing."""

    def pick(self, nodes: Any, call: Call) -> Any:
        return nodes[0]


def test_valid_arguments_are_accepted() -> None:
    rpcfw.connect(
        URL,
        balancer=Fixed(),
        middleware=(plain, Wrapping, functools.partial(plain), lambda handler: handler, Retry()),
        timeout_s=None,
        cluster=rpcfw.ClusterOptions(
            routers=(PreferZone("eu"),),
            breaker=lambda: ConsecutiveFailures(3),
            method_breaker=ConsecutiveFailures,
            detector=functools.partial(PhiAccrual, 3.0),
            outlier=None,
            stale_node_grace_s=math.inf,
        ),
    ).stub(Service)
    rpcfw.connect(balancer=ConsistentHash(by_argument("a", "b")), middleware=[], *[URL])  # noqa: B026  # as users do
    ConsistentHash(by_metadata("user"), bound=math.inf)


@pytest.mark.parametrize("function", [rpcfw.connect, rpcfw.blocking.connect])
def test_a_cluster_option_that_is_passed_to_connect_names_its_place(function: Callable[..., object]) -> None:
    names = {field.name for field in dataclasses.fields(rpcfw.ClusterOptions)}
    for name in names - {"misses", "linger_s", "alias_values"}:
        with pytest.raises(TypeError, match=rf"use cluster=ClusterOptions\({name}=\.\.\.\)"):
            function(URL, **{name: None})


def test_every_cluster_option_rejects_a_value_of_the_wrong_type_by_name() -> None:
    names = {field.name for field in dataclasses.fields(rpcfw.ClusterOptions)}
    for name in names - {"misses", "linger_s", "alias_values"}:
        with pytest.raises(TypeError, match=rf"^{name}\b"):
            options(**{name: "1"})


@pytest.mark.parametrize(
    ("names", "lowest", "too_low"),
    [
        (["heartbeat_s", "attempt_s", "max_backoff_s"], 0.001, 0),
        (["wait_s", "stale_node_grace_s", "warm_up_s", "first_call_wait_s"], 0, -0.001),
        (["max_missed_heartbeats", "subset"], 1, 0),
    ],
)
def test_numeric_cluster_options_have_lower_limits(names: list[str], lowest: float, too_low: float) -> None:
    for name in names:
        assert getattr(options(**{name: lowest}), name) == lowest
        with pytest.raises(ValueError, match=rf"^{name} must be .*, got {too_low}$"):
            options(**{name: too_low})
