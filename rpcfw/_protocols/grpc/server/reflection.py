"""Answers the requests of gRPC server reflection with the descriptors of a server's services."""

import contextlib
from collections.abc import Callable, Sequence
from typing import Any

from google.protobuf.descriptor_pb2 import FileDescriptorProto, ServiceDescriptorProto

from rpcfw._core.custom_types.message_pools import TypeFinder
from rpcfw._core.interface import ServiceSpec
from rpcfw._protocols.grpc.server.standard_files import POOL
from rpcfw._protocols.protobuf.descriptors import pool_of
from rpcfw._protocols.protobuf.layout import ProtoFileBuilder, imported_messages
from rpcfw._protocols.protobuf.lock import Lock, lock_path
from rpcfw._protocols.protobuf.messages import ProtoDescriptors
from rpcfw._protocols.protobuf.method import proto_method
from rpcfw.errors import Code


class FileIndex:
    """The .proto files of a server.

    Python interfaces share one file per package, as in `rpcfw gen --lang proto`. Separate files could define the same
    message name twice, which clients reject.

    Args:
        exposed: The gRPC paths of the methods to describe, or None for all.
    """

    def __init__(self, specs: Sequence[ServiceSpec], exposed: set[str] | None = None) -> None:
        self._exposed = exposed
        self._commented: dict[str, bytes] = {}
        self._generated: list[Any] = []
        self._packages: dict[str, list[ServiceSpec]] = {}
        for spec in specs:
            method = next(iter(spec.methods.values()))
            if method.marker(ProtoDescriptors):
                self._generated.append(proto_method(method).descriptor.containing_service.file.pool)
            else:
                self._packages.setdefault(spec.name.rpartition(".")[0], []).append(spec)
        # Lock files record the protobuf field numbers. Read them now instead of on the first request, because they may
        # change on disk while the server still uses the numbers that it started with.
        paths = {
            spec.name: lock_path(spec.interface) for members in self._packages.values() for spec in members
        }
        locks = {path: Lock(path) for path in set(paths.values())}
        self._locks = {name: locks[path] for name, path in paths.items()}
        self._built: list[Any] | None = None
        if any(imported_messages(spec.methods.values()) for spec in specs):
            self._pools()  # the imports of two services may conflict, which must be reported at startup

    def _pools(self) -> list[Any]:
        """Return the descriptor pools to search. They are built on first use, because most servers never need them."""
        if self._built is None:
            derived = [self._pool_of(package, members) for package, members in self._packages.items()]
            self._built = [*self._generated, *derived, POOL]
        return self._built

    def _pool_of(self, package: str, specs: Sequence[ServiceSpec]) -> Any:
        layout = ProtoFileBuilder(
            "/".join(filter(None, ["rpcfw", package, "services.proto"])), [s.name for s in specs]
        )
        for spec in specs:
            layout.add(list(spec.methods.values()), self._locks[spec.name], spec.doc)
        pool = pool_of(layout)
        # The pool resolves the kinds of the fields, but drops comments.
        file = FileDescriptorProto.FromString(pool.FindFileByName(layout.file.name).serialized_pb)
        for index, service in enumerate(file.service):
            path = (FileDescriptorProto.SERVICE_FIELD_NUMBER, index)
            places: dict[str, tuple[int, ...]] = {service.name: path}
            for number, method in enumerate(service.method):
                places[f"{service.name}.{method.name}"] = (
                    *path,
                    ServiceDescriptorProto.METHOD_FIELD_NUMBER,
                    number,
                )
            for name, place in places.items():
                comment = "".join(f" {line}\n" for line in layout.comments[name].splitlines())
                # A location requires a span (line and columns), but this file has no source text.
                file.source_code_info.location.add(path=place, span=(0, 0, 0), leading_comments=comment)
        self._commented[file.name] = file.SerializeToString()
        return pool

    def answer(self, request: Any, services: Sequence[str]) -> dict[str, Any]:
        """Return the fields of the response to a ServerReflectionRequest. `services` are the names to list."""
        kind = request.WhichOneof("message_request")
        if kind is None:
            return _error(Code.INVALID_ARGUMENT, "the reflection request is empty")
        if kind == "list_services":
            return {"list_services_response": {"service": [{"name": name} for name in services]}}
        asked = getattr(request, kind)
        find, noun = _LOOKUPS[kind]
        for pool in self._pools():
            with contextlib.suppress(KeyError):
                found = find(pool, asked)
                if kind == "all_extension_numbers_of_type":
                    numbers = sorted(extension.number for extension in pool.FindAllExtensions(found))
                    return {
                        "all_extension_numbers_response": {
                            "base_type_name": asked,
                            "extension_number": numbers,
                        }
                    }
                return {"file_descriptor_response": {"file_descriptor_proto": self._with_imports(found)}}
        # A client may ask for a message that no service refers to, such as the content of an Any.
        if kind == "file_containing_symbol" and self._exposed is None:
            with contextlib.suppress(KeyError):
                file = TypeFinder(POOL).FindMessageTypeByName(asked).file
                return {"file_descriptor_response": {"file_descriptor_proto": self._with_imports(file)}}
        name = asked if isinstance(asked, str) else f"{asked.containing_type}[{asked.extension_number}]"
        return _error(Code.NOT_FOUND, f"unknown {noun} {name!r:.200}")

    def _with_imports(self, first: Any) -> list[bytes]:
        """Return a serialized file, followed by its direct and indirect imports."""
        files = [first]
        # The list grows during the loop, so the imports of each import are visited too.
        for file in files:
            files += [each for each in file.dependencies if each not in files]
        return [self._commented.get(file.name) or self._without_hidden(file) for file in files]

    def _without_hidden(self, file: Any) -> bytes:
        """Serialize a user's .proto file without the methods that are not exposed."""
        if self._exposed is None or file.pool is POOL:
            return bytes(file.serialized_pb)
        copy = FileDescriptorProto.FromString(file.serialized_pb)
        copy.ClearField("source_code_info")
        for service in [*copy.service]:
            name = file.services_by_name[service.name].full_name
            for method in [each for each in service.method if f"/{name}/{each.name}" not in self._exposed]:
                service.method.remove(method)
            if not service.method:
                copy.service.remove(service)
        return copy.SerializeToString()

    def lists(self, service: str) -> bool:
        """Return whether one of the user's services has an exposed method."""
        return self._exposed is None or any(path.startswith(f"/{service}/") for path in self._exposed)


def _file_of_symbol(pool: Any, name: str) -> Any:
    with contextlib.suppress(KeyError):
        return pool.FindMethodByName(name).containing_service.file
    with contextlib.suppress(KeyError):
        return pool.FindFieldByName(name).file
    return pool.FindFileContainingSymbol(name)  # finds neither methods nor fields


def _file_of_extension(pool: Any, asked: Any) -> Any:
    return pool.FindExtensionByNumber(
        pool.FindMessageTypeByName(asked.containing_type), asked.extension_number
    ).file


_LOOKUPS: dict[str, tuple[Callable[[Any, Any], Any], str]] = {
    "file_by_filename": (lambda pool, name: pool.FindFileByName(name), "file"),
    "file_containing_symbol": (_file_of_symbol, "symbol"),
    "file_containing_extension": (_file_of_extension, "extension"),
    "all_extension_numbers_of_type": (lambda pool, name: pool.FindMessageTypeByName(name), "message type"),
}


def _error(code: Code, message: str) -> dict[str, Any]:
    return {"error_response": {"error_code": code.value, "error_message": message}}
