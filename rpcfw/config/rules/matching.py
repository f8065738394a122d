"""Decides which instances and methods a rule selects, and explains the rules that select none."""

import difflib
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any

from rpcfw._core.text.method_names import selectors
from rpcfw.config.rules.model import METHOD_RULES, Rules, Selector, TargetRules

RuleKey = tuple[str, str, str | None]
"""The target, the kind and the key of one rule."""


def selects(selector: Selector, instance: Any) -> bool:
    """Return whether a node or a registration meets all conditions."""
    endpoint = instance.endpoint
    return (
        all(endpoint.labels.get(name) == value for name, value in selector.labels.items())
        and (not selector.version or selector.version == instance.version)
        and (not selector.addresses or endpoint.address in selector.addresses)
    )


def is_named(service: str, method: str, names: Sequence[str]) -> bool:
    """Return whether a list has a short or full name of a method."""
    known = selectors(service, method)[:-1]  # the last selector is the service itself
    return method in names or any(name in known or f"{service}/{name}" in known for name in names)


def unmatched(
    rules: Rules,
    instances: Mapping[str, Sequence[Any]],
    methods: Mapping[str, Collection[str]],
    *,
    is_complete: bool = True,
) -> dict[RuleKey, str]:
    """Return the reason for each rule that has no effect, in whole or in part.

    Args:
        rules: The rules.
        instances: The nodes or registrations of each service.
        methods: The methods of the services for which they are known.
        is_complete: Whether `instances` has every service. If not, an unknown one is only reported as a likely typo.
    """
    found: dict[RuleKey, str] = {}
    for target, table in rules.services.items():
        if target in instances:
            if instances[target]:
                problems = _problems(target, table, instances[target], methods.get(target))
                found |= {(target, kind, key): reason for kind, key, reason in problems if reason}
            continue
        # The target is not a known service. Without a problem, it is a method, or a service that `instances` omits.
        target_problem = _target_problem(target, instances, methods, is_complete)
        is_method = not target_problem and (is_complete or target.rpartition(".")[0] in methods)
        for kind, value in table.model_dump(exclude_defaults=True).items():
            problem = target_problem
            if is_method and kind not in METHOD_RULES:
                problem = f"there is no service {target}, and {kind} does not apply to a method"
            if problem:
                keys = value if kind in ("weight", "disabled", "route") else [None]
                found |= {(target, kind, key): problem for key in keys}
    return found


def _target_problem(
    target: str, services: Collection[str], methods: Mapping[str, Collection[str]], is_complete: bool
) -> str:
    """Explain why a target that is not a known service matches nothing. Return "" if it may match a method."""
    name = target.removeprefix("/")
    # These are the services of which the target could be a method, in any spelling.
    owners = [
        each for each in services if name.startswith((f"{each}/", f"{each}.", f"{each.replace('.', '_')}_"))
    ]
    for owner in owners:
        if owner not in methods:
            return ""  # its methods are unknown, so the target may be one of them
        if any(target in selectors(owner, method) for method in methods[owner]):
            return ""
    # If the list of services is incomplete, a longer name such as shop.Orders.V2.place may belong to an unknown
    # service.
    without_method = re.sub(r"[./]\w+$", "", name)
    if owners and (is_complete or without_method in owners):
        longest = max(owners)  # a name sorts after its prefixes
        return f"{longest} has no such method; it has {_listed(methods[longest])}"

    # Remove the method from the name, to look for a similar service. In shop.Orders.place, the lowercase last part is
    # the method. A name without capitals, such as shop.orders, may be a service, so only cut that name at a slash.
    has_capitals = name != name.lower()
    name = re.sub(r"/\w+$|\.[a-z]\w*$", "", name) if has_capitals else name.partition("/")[0]
    by_lowercase = {each.lower(): each for each in services}
    by_lowercase |= {each.rpartition(".")[2].lower(): each for each in services}
    cutoff = 1 - 1.5 / max(len(name), 8)  # allows about one wrong character
    if near := difflib.get_close_matches(name.lower(), by_lowercase, n=1, cutoff=cutoff):
        return f"no service {name} is known; did you mean {by_lowercase[near[0]]}?"
    return f"there is no service {name}; the services are {_listed(services)}" if is_complete else ""


def _problems(
    service: str, table: TargetRules, instances: Sequence[Any], methods: Collection[str] | None
) -> Iterator[tuple[str, str | None, str]]:
    """Yield the kind, the key and the problem of each routing rule. The problem is empty if the rule matches."""
    addresses = {each.endpoint.address for each in instances}
    for kind, keys in (
        ("weight", table.weight),
        ("disabled", [key for key, is_set in table.disabled.items() if is_set]),
    ):
        yield from ((kind, key, _missing("address", key, addresses)) for key in keys)
    if table.by_tag:
        yield (
            "by_tag",
            None,
            _missing("label", table.by_tag, {name for each in instances for name in each.endpoint.labels}),
        )
    if table.canary:
        yield "canary", None, _selector_problem(table.canary, instances, addresses)
    for key, route in table.route.items():
        yield "route", key, _selector_problem(route, instances, addresses)
        for name in route.methods:
            if methods and not any(is_named(service, method, [name]) for method in methods):
                yield "route", key, f"{service} has no method {name}; it has {_listed(methods)}"


def _selector_problem(selector: Selector, instances: Sequence[Any], addresses: set[str]) -> str:
    labels = {f"{name}={value}" for each in instances for name, value in each.endpoint.labels.items()}
    reasons = [_missing("address", each, addresses) for each in selector.addresses]
    for name, value in selector.labels.items():
        reasons.append(
            _missing("label", f"{name}={value}", {each for each in labels if each.startswith(f"{name}=")})
        )
    if selector.version and any(each.endpoint.is_grpc and not each.version for each in instances):
        reasons.append(
            "the gRPC instances have no version in this registry; select them by labels or addresses"
        )
    elif selector.version and not any(each.version for each in instances):
        # No version is known yet, but the rule may still match, because a native client reads it in the handshake.
        pass
    elif not any(selects(selector, each) for each in instances):
        if selector.version:
            reasons.append(_missing("version", selector.version, {each.version for each in instances} - {""}))
        reasons.append("no instance meets all of its conditions")
    return next(filter(None, reasons), "")


def _missing(what: str, value: str, known: Collection[str]) -> str:
    """Return a message if `value` is not among the `known` ones, and otherwise an empty string."""
    if value in known:
        return ""
    problem = f"no instance has the {what} {value}"
    return f"{problem}; they have {_listed(known)}" if known else problem


def _listed(names: Iterable[str]) -> str:
    ordered = sorted(names)
    if len(ordered) > 8:
        ordered[8:] = ["..."]
    return ", ".join(ordered) or "none"
