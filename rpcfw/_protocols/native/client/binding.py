"""Finds the server's method for a call by its name in the handshake, and compares the two where they differ.

A fingerprint that differs is not an error yet: the two sides may still read all or most of what the other sends. So the
server is asked for its schema, once for each service. Only a method whose calls cannot work is refused, by name and
before its first call.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

from rpcfw._core.interface import MethodSpec
from rpcfw._core.interface.schema import described_method
from rpcfw._core.interface.versions.agreement import Agreement, agree
from rpcfw._core.interface.versions.comparison import Comparison
from rpcfw._core.method_codec import MethodCodec, codec_of
from rpcfw._core.reflection import DESCRIBE
from rpcfw._core.text.logs import get_logger
from rpcfw._protocols.native.client.drifted import DriftedCodec
from rpcfw._protocols.native.wire.handshake import Hello, MethodEntry
from rpcfw.errors import Code, RpcError

logger = get_logger("rpcfw")

Bound = tuple[int, MethodCodec]
"""A method's number at one server, and its codec."""
Describe = Callable[[str], Awaitable[Any]]
"""Asks the server for the schema of a service."""

_KEEPS_ITS_SCHEMA: Final = (Code.UNAUTHENTICATED, Code.PERMISSION_DENIED, Code.UNIMPLEMENTED, Code.NOT_FOUND)
"""With these codes a server refuses to describe itself. The call is then made without a comparison."""
_FOR_THIS_CALLER: Final = (Code.UNAUTHENTICATED, Code.PERMISSION_DENIED)
"""These depend on the credentials of the call that asked; another call may have better ones."""
_ASKED_AGAIN_S: Final = 0.2
"""For this time after such a refusal no other call asks."""


class Binder:
    """Finds the methods of one server for one connection.

    Args:
        peer: the server's address, for errors.
    """

    def __init__(self, peer: str) -> None:
        self._peer = peer
        self._described: dict[str, _Described] = {}
        self._asked: dict[str, asyncio.Event] = {}
        # Where asking failed once, each call asks for itself, so that none waits for the failures of others.
        self._failed: set[str] = set()
        self._refused_at: dict[str, float] = {}

    async def bind(self, spec: MethodSpec, hello: Hello, describe: Describe, deadline: float) -> Bound:
        """Find the server's number for a method, and make sure that both sides mean the same by it.

        Args:
            spec: the method as this side knows it.
            hello: what the server said about itself.
            describe: asks with the metadata of the call that this is for, since the server may want a login of every
                call. It is called at most once for each service that differs, unless it fails.
            deadline: by the loop's clock, for waiting until another call has asked.

        Raises:
            RpcError: UNIMPLEMENTED, saying what the server does have, or FAILED_PRECONDITION, naming in what the sides
                differ that keeps every call from working.
        """
        entry = self._entry(spec, hello)
        if (entry.fingerprint, entry.places) == (spec.fingerprint, spec.places) or spec is DESCRIBE:
            return entry.id, codec_of(spec)
        now = asyncio.get_running_loop().time()
        if now - self._refused_at.get(spec.service, -math.inf) < _ASKED_AGAIN_S:
            return entry.id, codec_of(spec)
        try:
            described = await self._description(spec, describe, deadline)
            self._refused_at.pop(spec.service, None)
        except RpcError as error:
            if error.code not in _KEEPS_ITS_SCHEMA:
                raise
            if error.code in _FOR_THIS_CALLER:
                self._refused_at[spec.service] = now
            logger.info(
                "%s differs from the one at %s, which does not say how: %s", spec.path, self._peer, error
            )
            return entry.id, codec_of(spec)
        agreement = self._agreement(spec, described)
        if agreement.obstacles:
            message = (
                f"{spec.path} differs between this client and {self._peer}: {'; '.join(agreement.obstacles)}"
            )
            raise RpcError(Code.FAILED_PRECONDITION, message, executed=False)
        refused = (*agreement.refused_by_server, *agreement.refused_by_client)
        if not refused:
            logger.info("%s differs from the one at %s, compatibly", spec.path, self._peer)
            return entry.id, codec_of(spec)
        told = "; ".join(refusal.text for refusal in refused)
        logger.info(
            "%s differs from the one at %s, and some values are refused: %s", spec.path, self._peer, told
        )
        return entry.id, DriftedCodec(codec_of(spec), agreement)

    def is_settled(self, spec: MethodSpec) -> bool:
        """Whether what `bind` has found holds for calls with other credentials too."""
        return spec.service not in self._refused_at

    def _entry(self, spec: MethodSpec, hello: Hello) -> MethodEntry:
        service = hello.services.get(spec.service)
        if service is None:
            known = ", ".join(sorted(hello.services)) or "nothing"
            message = f"{self._peer} does not serve {spec.service!r}; it serves {known}"
            raise RpcError(Code.UNIMPLEMENTED, message, executed=False)
        version, methods = service
        entry = methods.get(spec.name)
        if entry is None:
            known = ", ".join(sorted(methods))
            message = f"{spec.service} {version} at {self._peer} has no method {spec.name!r}; it has {known}"
            raise RpcError(Code.UNIMPLEMENTED, message, executed=False)
        return entry

    async def _description(self, spec: MethodSpec, describe: Describe, deadline: float) -> _Described:
        """What the server says of a service; calls that need it at the same time wait for the one that asks."""
        service = spec.service
        while service not in self._described:
            asked = self._asked.get(service)
            if asked is None or service in self._failed:
                await self._ask(service, describe)
                continue
            try:
                async with asyncio.timeout_at(None if deadline == math.inf else deadline):
                    await asked.wait()
            except TimeoutError:
                message = f"{spec.path}: {self._peer} did not describe {service} before the deadline"
                raise RpcError(Code.DEADLINE_EXCEEDED, message, executed=False) from None
        return self._described[service]

    async def _ask(self, service: str, describe: Describe) -> None:
        asked = self._asked[service] = asyncio.Event()
        try:
            self._described[service] = _Described(await describe(service))
        except RpcError:
            self._failed.add(service)
            raise
        finally:
            if self._asked.get(service) is asked:
                del self._asked[service]
            asked.set()

    def _agreement(self, spec: MethodSpec, described: _Described) -> Agreement:
        try:
            return described.agreement(spec)
        except Exception as error:  # the description comes from a peer, and may be anything
            problem = f"{type(error).__name__} {error}"
            message = (
                f"{spec.path} differs at {self._peer}, whose description of it cannot be read: {problem}"
            )
            raise RpcError(Code.FAILED_PRECONDITION, message, executed=False) from error


class _Described:
    """A service as its server describes it, compared with the interfaces that this side has of it."""

    def __init__(self, schema: Any) -> None:
        self._schema = schema
        self._comparisons: dict[int, tuple[Mapping[str, Any], Comparison]] = {}

    def agreement(self, spec: MethodSpec) -> Agreement:
        """What the two sides can exchange in calls of a method. Raises anything where the schema is not one."""
        ours, definitions = described_method(spec)
        found = self._comparisons.get(id(definitions))
        if found is None:  # kept with the definitions, whose id is that of no others as long as they live
            has_constraints = bool(self._schema.get("constrained"))
            comparison = Comparison(self._schema["definitions"], definitions, constraints=has_constraints)
            found = definitions, comparison
            self._comparisons[id(definitions)] = found
        return agree(self._schema["methods"][spec.name], ours, found[1])
