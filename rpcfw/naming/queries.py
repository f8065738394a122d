"""Asks the registries which server holds a name, and merges their answers."""

import asyncio
import difflib
from collections.abc import Mapping

from rpcfw.errors import Code, RpcError
from rpcfw.naming.address import endpoints_of
from rpcfw.naming.interface import Answer, Bound
from rpcfw.naming.limits import MAX_NAME, check_words
from rpcfw.naming.registry import NamingRegistry
from rpcfw.registry.registration import Registration, from_network
from rpcfw.transport import Transport

POLL_S = 0.25
"""How often a name is looked up while it is expected to be bound soon."""
_MAX_SUGGESTIONS = 3
_WITH_ADVICE = " (`bind` and `rebind` only take effect in a `with` block)"


def open_name(url: str, transports: Mapping[str, Transport] | None = None) -> tuple[NamingRegistry, str]:
    """Return the registry and the name in a URL. Raises ValueError if either is missing or invalid."""
    endpoints, name, timeout_s = endpoints_of(url)
    if not name:
        raise ValueError(
            f"{url!r} has no name in its path; expected a URL such as rpcfw://10.0.0.5:7400/orders"
        )
    try:
        check_words("name", [name], MAX_NAME)
    except RpcError as error:
        raise ValueError(f"{url!r}: {error.message}") from None
    return NamingRegistry(endpoints, timeout_s=timeout_s, transports=transports), name


async def current_holder(registry: NamingRegistry, name: str) -> tuple[Registration | None, float]:
    """Return the server that a name is bound to, if any, and for how long the registries may still be incomplete."""
    answers: list[Answer] = await registry.ask(lambda asked: asked.find(name))
    found = [answer.bound for answer in answers if answer.bound is not None]
    # Independent registries can disagree after a `rebind`. The most recent binding wins.
    newest = _read(min(found, key=lambda bound: bound.age_s)) if found else None
    return newest, max(answer.settling_s for answer in answers)


async def find_holder(registry: NamingRegistry, name: str, timeout_s: float) -> Registration:
    """Return the server that a name is bound to. After a registry restart, wait for the name to be bound again."""
    loop = asyncio.get_running_loop()
    ends_at = loop.time() + timeout_s
    while True:
        holder, settling_s = await current_holder(registry, name)
        if holder is not None:
            return holder
        if not settling_s or loop.time() + POLL_S >= ends_at:
            raise await not_found_error(registry, name, settling_s)
        await asyncio.sleep(POLL_S)


def is_holder(holder: Registration | None, address: str, instance: object) -> bool:
    """Return whether the server with an instance ID is the holder. A name bound to an address has no ID."""
    return holder is not None and holder.endpoint.address == address and holder.instance in ("", instance)


def wrong_server(name: str, address: str) -> str:
    """Return the message for a server that answers at the address of a name's holder."""
    return (
        f"the server at {address} does not hold the name {name!r}; a holder that restarts must call `rebind`, and "
        "if several processes share the address, bind the address instead of a server"
    )


async def all_holders(registry: NamingRegistry) -> dict[str, Registration]:
    """Return every name with its server, sorted by name."""
    newest: dict[str, Bound] = {}
    for bound in [bound for answer in await registry.ask(lambda asked: asked.names()) for bound in answer]:
        if bound.name not in newest or bound.age_s < newest[bound.name].age_s:
            newest[bound.name] = bound
    return {name: _read(newest[name]) for name in sorted(newest)}


async def not_found_error(
    registry: NamingRegistry, name: str, settling_s: float, advice: str = _WITH_ADVICE
) -> RpcError:
    """Return the error for a name that is not bound. It suggests similar names."""
    there = await all_holders(registry)
    folded = {known.casefold(): known for known in there}
    near = [folded[known] for known in difflib.get_close_matches(name.casefold(), folded, _MAX_SUGGESTIONS)]
    hint = f"; did you mean {', '.join(map(repr, near))}?" if near else ""
    if not there:
        hint = "; the registry has no bound names"
    if settling_s:
        hint += (
            f" (the registry has just started, so its data may be incomplete for another {settling_s:.0f} s)"
        )
    return RpcError(Code.NOT_FOUND, f"{name!r} is not bound{hint}{advice}", {"near": near}, executed=True)


def _read(bound: Bound) -> Registration:
    try:
        return from_network(bound.registration)
    except ValueError as error:
        raise RpcError(
            Code.INTERNAL, f"the registry has an invalid registration for {bound.name!r}: {error}"
        ) from None
