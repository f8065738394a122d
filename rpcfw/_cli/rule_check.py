"""Compares traffic rules with the running servers, for the warnings of `rpcfw rules`."""

import asyncio
import contextlib
import re
from collections.abc import Sequence
from typing import Any

from rpcfw._cli.access import Access
from rpcfw._cli.call.inventory import UNKNOWN, InventoryEntry
from rpcfw._cli.console.effects import routing_warnings
from rpcfw._cli.output import CommandError, describe_error, say
from rpcfw._cli.targets import TargetServers, first_snapshot
from rpcfw._core.endpoint import Endpoint, without_password
from rpcfw._core.text.addresses import as_url
from rpcfw.config.keys import select
from rpcfw.config.options import ClientTable
from rpcfw.config.rules.layers import combine
from rpcfw.config.rules.matching import unmatched
from rpcfw.config.rules.model import Rules, TargetRules
from rpcfw.config.snapshot import ConfigSnapshot
from rpcfw.errors import Code, RpcError
from rpcfw.registry.registration import Registration

TIMEOUT_S = 2.0
_REQUEST_TIMEOUT_S = 0.75 * TIMEOUT_S
"""The timeout of one request. It expires before `TIMEOUT_S`, so that its more specific error is reported."""


def warn_of_unmatched(
    document: dict[str, Any], urls: list[str] | None, services: dict[str, Any] | None = None
) -> None:
    """Check a `services` table against `urls`. Both default to those in the document."""
    # Without `urls`, use the first of these settings that is valid and not empty. Both are lists of URLs, so
    # `ClientTable` can parse either.
    for table, name, scheme in (("client", "servers", "tcp"), ("server", "registries", "rpcfw")):
        with contextlib.suppress(ValueError):
            configured = select(document, ["rpcfw", table], "").get(name, [])
            urls = urls or [as_url(url, scheme=scheme) for url in ClientTable(servers=configured).servers]
    if urls:
        checked = {"rpcfw": {"rules": {"services": services}}} if services else document
        rules = ConfigSnapshot(Rules, "rpcfw.rules", [("", checked)], {}).value
        in_effect = combine([("", document), ("", checked)]).rules
        for warning in asyncio.run(_check(rules, in_effect, urls)):
            say(f"warning: {warning}")


def _service_of(target: str) -> str:
    """Reduce a rule's target, such as /shop.Orders/place or shop.Orders.place, to the service shop.Orders."""
    leading_slash = r"^/"
    slash_and_method = r"/.*"
    class_and_method = r"(?P<class_name>[A-Z]\w*)\.[a-z]\w*$"
    # The group is empty for the first two patterns, so their matches are removed.
    return re.sub(f"{leading_slash}|{slash_and_method}|{class_and_method}", r"\g<class_name>", target)


async def _check(rules: Rules, in_effect: Rules, urls: Sequence[str]) -> list[str]:
    """Return warnings about the `rules` and their services, or about the URLs that cannot be queried."""
    instances: dict[str, list[Registration]] = {}
    methods: dict[str, set[str]] = {}

    async def ask(url: str) -> str:
        is_listed = False
        try:
            async with (
                asyncio.timeout(TIMEOUT_S),
                TargetServers(Access(url), _REQUEST_TIMEOUT_S, show_notices=False) as servers,
            ):
                if (registry := servers.registry) is not None:
                    # If the registry cannot list its services, fall back to the services that the rules name.
                    names = frozenset(map(_service_of, rules.services))
                    with contextlib.suppress(RpcError):  # DNS and Kubernetes cannot list their services
                        names = await registry.services()
                    for name in names:
                        found, problem = await first_snapshot(
                            registry, name, _REQUEST_TIMEOUT_S, servers.where
                        )
                        if problem and not found:
                            raise RpcError(Code.UNAVAILABLE, problem)
                        instances.setdefault(name, []).extend(found)
                    is_listed = True
                for info in await servers.infos():
                    if registry is None:
                        instances.setdefault(info.name, []).append(
                            Registration(info.name, Endpoint.parse(url), info.version)
                        )
                    if info.methods:
                        methods.setdefault(info.name, set()).update(info.methods)
        except (CommandError, RpcError, OSError, ValueError, ImportError) as error:
            # Once the registry has listed the instances, the rules can be checked without the method names.
            if not is_listed:
                reason = (
                    "it did not reply in time" if isinstance(error, TimeoutError) else describe_error(error)
                )
                return f"cannot check the rules against {without_password(url)}: {reason}"
        return ""

    failures = await asyncio.gather(*(ask(as_url(url)) for url in urls))
    if any(failures):
        return [failure for failure in failures if failure]
    for name, listed in instances.items():  # a server that several registries list counts once
        instances[name] = list({each.key: each for each in listed}.values())
    unchecked = [
        f"cannot check the version {each.version} of {name}, because the registry has no versions; pass servers with -e"
        for name, table in rules.services.items()
        if instances.get(name) and not any(found.version for found in instances[name])
        for each in (table.canary, *table.route.values())
        if each and each.version
    ]
    effects = [
        effect
        for name, table in in_effect.services.items()
        if name in rules.services
        for effect in _routing_effects(name, table, instances.get(name, ()))
    ]
    # `rule` is a tuple of a rule's target, kind and optional key, which together name the rule.
    matching_nothing = [
        f"{' '.join(filter(None, rule))} matches nothing: {reason}"
        for rule, reason in unmatched(rules, instances, methods).items()
    ]
    return unchecked + matching_nothing + effects


def _routing_effects(name: str, table: TargetRules, instances: Sequence[Registration]) -> list[str]:
    """Return warnings if the rules of a service leave calls without an instance."""
    uses_versions = any(each and each.version for each in (table.canary, *table.route.values()))
    if uses_versions and not all(each.version for each in instances):
        return []
    entries = [InventoryEntry(each, UNKNOWN) for each in instances]
    effects = {effect for _, effect in routing_warnings(name, table, entries, include_tagged_calls=False)}
    return [f"{name}: {effect} (instances checked: {len(instances)})" for effect in sorted(effects)]
