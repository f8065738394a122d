"""Fetches the services of a gRPC server and their schemas with server reflection."""

import contextlib
import functools
import graphlib
from collections.abc import AsyncIterator, Callable
from typing import Any, Final

from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet
from google.protobuf.descriptor_pool import Default
from google.protobuf.message import DecodeError

from rpcfw._core.interface import Schema
from rpcfw._core.reflection import ServiceInfo
from rpcfw._protocols.grpc.client.schemas import pool_of, schema_of
from rpcfw._protocols.grpc.server.standard_files import HEALTH, POOL, REFLECTIONS
from rpcfw.errors import Code, Origin, RpcError

STANDARD: Final = (HEALTH, *REFLECTIONS)
"""The services that are omitted from listings, and whose schemas are known without reflection."""
_MAX_FILES: Final = 1000


@functools.cache
def standard_schema(service: str) -> Schema:
    """Return the schema of one of the `STANDARD` services."""
    file = FileDescriptorProto.FromString(POOL.FindServiceByName(service).file.serialized_pb)
    return schema_of(service, FileDescriptorSet(file=[file]))


class ReflectionClient:
    """A client of reflection v1, which falls back to v1alpha.

    Args:
        stub_of: Returns a `GenericStub` for a schema.
    """

    def __init__(self, stub_of: Callable[[Schema], Any]) -> None:
        self._stub_of = stub_of
        self._versions = [*REFLECTIONS]
        self._stub = stub_of(standard_schema(self._versions[0]))

    async def services(self) -> list[ServiceInfo]:
        """Return the server's own services. A service that the server cannot describe is listed without methods."""
        found = []
        for name in await self._names():
            try:
                schema = await self._schema(name)
            except KeyError:
                schema = {"methods": {}, "doc": ""}
            found.append(ServiceInfo(name, "", [*schema["methods"]], schema["doc"]))
        return found

    async def schema(self, service: str) -> Schema:
        """Return the schema of a service. Raises RpcError with NOT_FOUND if the server cannot describe it."""
        try:
            return standard_schema(service) if service in STANDARD else await self._schema(service)
        except KeyError as error:
            known = await self._names()
            message = f"unknown service {service!r}; available services: {', '.join(known) or 'none'}"
            if service in known:
                message = f"the server lists {service}, but cannot describe it: {error.args[0]}"
            raise RpcError(Code.NOT_FOUND, message, origin=Origin.REMOTE) from None

    async def _names(self) -> list[str]:
        listed = (await self._ask("list_services", "")).get("list_services_response", {}).get("service", ())
        return [each["name"] for each in listed if each["name"] not in STANDARD]

    async def _schema(self, service: str) -> Schema:
        return schema_of(service, await self.files_of(service))

    async def files_of(self, symbol: str) -> FileDescriptorSet:
        """Fetch a symbol's file and its imports. Raises KeyError if a required one is missing or invalid."""
        problems: list[str] = []
        try:
            files = await self._files("file_containing_symbol", symbol)
            while missing := {name for file in files.values() for name in file.dependency} - files.keys():
                # Fetch one import at a time, since a response may include others. `min` makes the order deterministic.
                files = await self._imported(min(missing), problems) | files
                if len(files) > _MAX_FILES:
                    raise ValueError(f"it imports more than {_MAX_FILES:,} files")
            order = graphlib.TopologicalSorter({name: file.dependency for name, file in files.items()})
            found = FileDescriptorSet(file=[files[name] for name in order.static_order()])
            pool_of(found)  # raises TypeError if the files are invalid
        except (DecodeError, TypeError, ValueError) as error:
            raise KeyError("; ".join([*problems[:3], f"its descriptors are invalid: {error}"])) from None
        return found

    async def _imported(self, name: str, problems: list[str]) -> dict[str, FileDescriptorProto]:
        """Fetch an import. Servers often lack files that only define options, so a missing one counts as empty."""
        try:
            sent = await self._files("file_by_filename", name)
        except (KeyError, RpcError) as error:
            # `_ask` raises UNKNOWN for an error inside a reflection response, which also counts as a missing file.
            if isinstance(error, RpcError) and error.code not in (Code.NOT_FOUND, Code.UNKNOWN):
                raise
            problems.append(f"it has no descriptor for {name}")
            # This process may have the file itself, as it does for the well-known types.
            with contextlib.suppress(KeyError):
                return {name: FileDescriptorProto.FromString(Default().FindFileByName(name).serialized_pb)}
            return {name: FileDescriptorProto(name=name)}
        # The server may know the file by another path. An empty file with the requested name then re-exports the
        # files that it has sent.
        if name not in sent:
            problems.append(f"it did not send {name}")
            sent[name] = FileDescriptorProto(
                name=name, dependency=[*sent], public_dependency=range(len(sent))
            )
        return sent

    async def _files(self, kind: str, name: str) -> dict[str, FileDescriptorProto]:
        sent = (await self._ask(kind, name)).get("file_descriptor_response")
        if sent is None:
            raise KeyError(f"it has no descriptor for {name}")
        return {
            file.name: file for file in map(FileDescriptorProto.FromString, sent["file_descriptor_proto"])
        }

    async def _ask(self, kind: str, value: str) -> dict[str, Any]:
        """Send one request and return the response, which is empty if the server does not have the answer."""

        async def requests() -> AsyncIterator[dict[str, str]]:
            yield {kind: value}

        try:
            responses = self._stub.stream("ServerReflectionInfo", requests=requests())
            async with contextlib.aclosing(responses):
                response: dict[str, Any] = await anext(responses, {})
                await anext(responses, None)  # let the call end instead of cancelling it
        except RpcError as error:
            if error.code is not Code.UNIMPLEMENTED:
                raise
            del self._versions[0]
            if not self._versions:
                message = "the server does not provide gRPC reflection; enable it there, or use a typed stub"
                raise RpcError(Code.UNIMPLEMENTED, message, origin=error.origin, executed=False) from error
            self._stub = self._stub_of(standard_schema(self._versions[0]))
            return await self._ask(kind, value)
        if (problem := response.get("error_response")) and problem["error_code"] != Code.NOT_FOUND:
            raise RpcError(
                Code.UNKNOWN, f"gRPC reflection failed: {problem['error_message']}", origin=Origin.REMOTE
            )
        return response
