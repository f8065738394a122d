"""`rpcfw list` and `rpcfw describe`: show the services of a running server."""

import asyncio
import contextlib

from rpcfw._cli.access import Access
from rpcfw._cli.notation import indented, messages, remarks, sample_call, signature
from rpcfw._cli.output import CommandError, Exit, put, put_table, put_text, say, suggestion, to_json
from rpcfw._cli.samples import callable_methods
from rpcfw._cli.targets import TargetServers
from rpcfw._core.interface import Schema
from rpcfw._core.interface.versions.schema_file import document_of
from rpcfw._core.text.method_names import declared_name
from rpcfw._core.text.printable import as_line
from rpcfw._protocols.native.client.channel import Channel
from rpcfw._protocols.native.client.connection import ClientConnection
from rpcfw.errors import Code, RpcError
from rpcfw.generic import has_references


def list_services(access: Access, *, as_json: bool, timeout_s: float) -> None:
    """Print a table of the services that a server or registry provides."""

    async def ask() -> list[Schema]:
        async with TargetServers(access, timeout_s, show_notices=not as_json) as servers:
            return [
                {"name": s.name, "version": s.version, "methods": s.methods, "doc": s.doc}
                for s in await servers.infos()
            ]

    found = asyncio.run(ask())
    if as_json:
        put(to_json(found))
        return
    rows = [(s["name"], s["version"], str(len(s["methods"])), s["doc"].partition("\n")[0]) for s in found]
    put_table(("SERVICE", "VERSION", "METHODS", "ABOUT"), rows)
    if found:
        again = f" {access.options}" if access.options else ""
        say("", f"rpcfw describe {found[0]['name']}{again} shows its methods")


def describe(name: str | None, access: Access, *, as_json: bool, as_schema: bool, timeout_s: float) -> None:
    """Print the documentation of a service or method, or of all services if `name` is None."""

    async def ask() -> tuple[list[Schema], str | None, int | None]:
        async with TargetServers(access, timeout_s, show_notices=not as_json) as servers:
            service, method = (None, None) if name is None else await servers.split(name)
            found = await _all_schemas(servers) if service is None else [await servers.schema(service)]
            if service and method:
                method = declared_name(service, method, found[0]["methods"])
            # `callable_methods` omits the methods that pass objects by reference.
            uses_references = any(len(callable_methods(schema)) < len(schema["methods"]) for schema in found)
            return found, method, await _references(servers, timeout_s) if uses_references else None

    schemas, method, references = asyncio.run(ask())
    # A gRPC server's schema holds its binary descriptors in "protobuf", as base64. Omit them from the output.
    schemas = [{key: value for key, value in schema.items() if key != "protobuf"} for schema in schemas]
    if as_schema and method is not None:
        raise CommandError(
            f"--schema requires a service, not a method; use `rpcfw describe {schemas[0]['service']} --schema`",
            Exit.USAGE,
        )
    if as_schema:
        put_text(to_json(document_of(schemas), indent=2))
    elif as_json:
        put(to_json(_chosen(schemas[0], method) if name else schemas))
    else:
        put_text("\n\n".join(_in_words(_chosen(schema, method), access.options) for schema in schemas))
        if references is not None:
            put("", f"references held by the clients of this server: {references}")


async def _references(servers: TargetServers, timeout_s: float) -> int | None:
    """Return the number of references in a server's load report, or None if no single server can be asked."""
    with contextlib.suppress(TimeoutError, ConnectionError, RpcError):
        async with asyncio.timeout(timeout_s):
            for node in servers.client.nodes:
                # A client with one server has a `Channel` as its only node. The nodes of a cluster are skipped.
                if not isinstance(node, Channel):
                    continue
                found = await node.connected()
                if isinstance(found, ClientConnection):
                    await found.session.ping()
                    count = found.session.peer_load.get("references", 0)
                    return count if isinstance(count, int) else None
    return None


async def _all_schemas(servers: TargetServers) -> list[Schema]:
    """Return the schema of each service. A gRPC server can list services that it cannot describe; these are skipped."""
    schemas = []
    for service in await servers.infos():
        try:
            schemas.append(await servers.schema(service.name))
        except RpcError as error:
            # With a registry, NOT_FOUND can also mean that a server lacks a service for which it is registered.
            if error.code is not Code.NOT_FOUND or servers.registry is not None:
                raise
            say(error.message)
    return schemas


def method_name(service: str, name: str | None, schema: Schema) -> str:
    """Return the declared name of a method. Raises CommandError if the user only named the service."""
    if name is None:
        known = ", ".join(schema["methods"])
        message = f"{service} is a service, not a method; specify one of its methods: {known}"
        raise CommandError(message, Exit.USAGE)
    return declared_name(service, name, schema["methods"])


def method_in(schema: Schema, name: str) -> Schema:
    """Return a method's schema. If the method does not exist, raise a CommandError that lists the available methods."""
    found: Schema | None = schema["methods"].get(name)
    if found is None:
        known = ", ".join(schema["methods"])
        raise CommandError(
            f"{schema['service']} has no method {name!r}; available methods: "
            f"{known}{suggestion(name, schema['methods'])}",
            Exit.REFUSED,
        )
    return found


def callable_method(schema: Schema, name: str) -> Schema:
    """Return a method's schema. Raises CommandError if the method does not exist, or passes objects by reference."""
    method = method_in(schema, name)
    if has_references(method, schema["definitions"]):
        raise CommandError(
            f"{schema['service']}.{name} passes objects by reference, which the command line does not support; "
            "call it from Python with a stub for its interface",
            Exit.USAGE,
        )
    return method


def _chosen(schema: Schema, method: str | None) -> Schema:
    """Return a service's schema with only the named method, or with all methods if `method` is None."""
    return schema if method is None else {**schema, "methods": {method: method_in(schema, method)}}


def _in_words(schema: Schema, options: str) -> str:
    methods, definitions = schema["methods"], schema["definitions"]
    parts = [as_line(f"service {schema['service']} {schema['version']}".rstrip())]
    if schema["doc"]:
        parts.append(indented(schema["doc"]))
    for method in methods.values():
        lines = [indented(signature(method, definitions))]
        if method["doc"]:
            lines.append(indented(method["doc"], 8))
        if notes := remarks(method):
            lines.append(as_line(f"        [{'; '.join(notes)}]"))
        parts.append("\n".join(lines))
    parts += [indented(message) for message in messages(schema, methods)]
    if not callable_methods(schema):
        return "\n\n".join(parts)
    return "\n\n".join([*parts, as_line(f"try: {sample_call(schema)}{f' {options}' if options else ''}")])
