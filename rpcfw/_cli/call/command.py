"""`rpcfw call`: makes one call to a running server.

It uses the server's schema, so no stub or interface is needed.
"""

import asyncio
import contextlib
import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from rpcfw._cli.access import Access
from rpcfw._cli.call.arguments import read_arguments, read_data, with_messages
from rpcfw._cli.call.item_input import ItemInput
from rpcfw._cli.call.show import callable_method, method_name
from rpcfw._cli.output import (
    CommandError,
    as_usage_error,
    put,
    put_content,
    put_text,
    say,
    say_text,
    to_json,
)
from rpcfw._cli.targets import TargetServers
from rpcfw._cli.values import ValueProblem, ValueReader
from rpcfw._client.client import DEFAULT_TIMEOUT_S
from rpcfw._core.call_route import CallRoute, Note
from rpcfw._core.interface import Schema
from rpcfw._core.metadata import parts_of
from rpcfw._core.text.printable import as_line
from rpcfw.errors import Code, RpcError
from rpcfw.generic import GenericError, GenericStub, _grpc_reflection, service_from_schema

_POLL_S = 0.2
Show = Callable[[Any, Schema], Any]
"""Converts a received value, given its type, to the value to print."""


@dataclasses.dataclass(frozen=True, slots=True)
class CallOptions:
    """The options of `rpcfw call`.

    Attributes:
        access: The server, and the metadata to send.
        method: ``Greeter.hello``, ``shop.Orders.get`` or ``shop.Orders/get``.
        pairs: ``key=value`` arguments, or a single JSON list or object.
        arguments: A JSON object with additional arguments.
        stdin: Read the JSON object of arguments from stdin.
        raw_input: Send stream input without parsing it: text line by line, and bytes in chunks.
        show_metadata: Print the reply's metadata on stderr.
        why: Print the routing decisions and attempts on stderr.
        wait_for_ready: Wait for the server to start, for up to `timeout_s`.
        data: The request in protobuf's JSON mapping, in place of the other arguments.
    """

    access: Access
    method: str
    pairs: Sequence[str] = ()
    arguments: str | None = None
    stdin: bool = False
    raw_input: bool = False
    timeout_s: float | None = None
    show_metadata: bool = False
    why: bool = False
    as_json: bool = False
    wait_for_ready: bool = False
    data: str | None = None


def call(options: CallOptions) -> None:
    """Make the call and print the reply. Stream items are printed as they arrive."""
    asyncio.run(_call(options))


async def _wait_for_server(options: CallOptions) -> None:
    """Wait until a server provides the service or the timeout expires. The call itself reports any error."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(options.timeout_s or DEFAULT_TIMEOUT_S):
            while await _is_starting(options):  # noqa: ASYNC110  # a server does not announce its start
                await asyncio.sleep(_POLL_S)


async def _is_starting(options: CallOptions) -> bool:
    servers = TargetServers(options.access, show_notices=False)
    try:
        async with servers:
            service, _ = await servers.split(options.method)
            await servers.schema(service)
    except RpcError as error:
        return error.code is Code.UNAVAILABLE
    except CommandError:  # the service is unknown
        # The service may still appear in a registry, but not on a single server that is already running.
        return servers.registry is not None
    return False


async def _call(options: CallOptions) -> None:
    if options.wait_for_ready:
        await _wait_for_server(options)
    async with TargetServers(options.access, show_notices=not options.as_json) as servers:
        service, name = await servers.split(options.method)
        schema = await servers.schema(service)
        name = method_name(service, name, schema)
        typed = with_messages(schema)
        method = callable_method(typed, name)
        # `with_messages` returns the same schema if there are no protobuf messages to convert.
        show: Show = (lambda value, _: value) if typed is schema else ValueReader(typed["definitions"]).shown
        with as_usage_error(ValueProblem):
            data = _data(schema, options)
            arguments = _arguments(method, typed["definitions"], options) if data is None else {}
        replied: dict[str, str | bytes] = {}
        route = CallRoute()
        stub = GenericStub(servers.client, service_from_schema(schema)).with_options(
            timeout_s=options.timeout_s,
            metadata=options.access.metadata,
            reply_metadata=replied,
            route=route if options.why else None,
        )
        try:
            if data is None:
                await _print_reply(stub, method, arguments, options.as_json, show)
            else:
                from rpcfw._cli.call.proto_json import JsonCall

                reflection = _grpc_reflection(servers.client, options.access.metadata)
                await JsonCall(stub, name, reflection).run(data, indent=None if options.as_json else 2)
        except GenericError as error:
            # Convert the protobuf messages in the fields of a declared error, before the error is printed.
            for declared in (each for each in method["raises"] if each["name"] == type(error).__name__):
                vars(error).update(show(vars(error), declared["type"]))
            raise
        finally:  # the route and the metadata are most useful when the call fails
            if options.why:
                _print_route(route, options.as_json)
            if options.show_metadata:
                for key, value in replied.items():
                    say(
                        f"{key}: {value if isinstance(value, str) else ', '.join(map(to_json, parts_of(value)))}"
                    )


def _data(schema: Schema, options: CallOptions) -> str | None:
    if options.data is None:
        return None
    if "protobuf" not in schema:
        raise ValueProblem("--data requires a gRPC server; use a grpc:// URL, or pass the JSON with --args")
    if options.pairs or options.arguments or options.stdin or options.raw_input:
        raise ValueProblem("--data is the whole request; remove the other arguments")
    return read_data(options.data)


def _arguments(method: Schema, definitions: Mapping[str, Schema], options: CallOptions) -> dict[str, Any]:
    """Return the call's arguments by name. A request stream is returned as an async iterator.

    Raises ValueProblem if an argument is invalid.
    """
    stream = next((parameter for parameter in method["parameters"] if parameter.get("stream")), None)
    pairs, source = options.pairs, None
    if stream is not None:
        source, pairs = _input_of(stream, pairs, raw=options.raw_input)
    elif options.raw_input:
        raise ValueProblem(f"cannot use --raw-input because {method['name']} does not take a stream")
    stream_uses_stdin = stream is not None and source is None
    stdin = options.stdin and not stream_uses_stdin
    found = read_arguments(method, definitions, pairs, document=options.arguments, stdin=stdin)
    if stream is not None:
        source = source or ItemInput.of_stdin(raw=options.raw_input)
        found[stream["name"]] = source.items(ValueReader(definitions), stream["type"])
    return found


def _print_route(route: CallRoute, as_json: bool) -> None:
    if as_json:
        start = route.notes[0].at if route.notes else 0.0
        notes = [
            {"at_ms": round((note.at - start) * 1000, 3), "who": note.who, "what": note.what}
            for note in route.notes
        ]
        say(to_json(notes))
    else:
        sanitized = CallRoute()
        sanitized.notes += [Note(note.at, as_line(note.who), as_line(note.what)) for note in route.notes]
        say_text(str(sanitized) or "no routing decisions were made: the call had only one endpoint")


async def _print_reply(
    stub: GenericStub, method: Schema, arguments: dict[str, Any], as_json: bool, show: Show
) -> None:
    name = method["name"]
    if stub.method(name).kind.streams_out:
        async with contextlib.aclosing(stub.stream(name, **arguments)) as items:  # type: ignore[type-var]  # a generator
            async for item in items:
                put(to_json(show(item, method["result"])))
        return
    reply = show(await stub.call(name, **arguments), method["result"])
    if method["oneway"]:
        return
    if isinstance(reply, str) and not as_json:
        put_content(reply)
    else:
        put_text(to_json(reply, indent=None if as_json else 2))


def _input_of(stream: Schema, pairs: Sequence[str], *, raw: bool) -> tuple[ItemInput | None, list[str]]:
    """Find the ``name=@FILE`` argument that specifies a file to stream to the server.

    Returns a tuple of a reader for the file and the remaining arguments. The reader is None if no file is specified, in
    which case the stream is read from stdin.
    """
    given = [pair for pair in pairs if pair.partition("=")[0].strip() == stream["name"]]
    if len(given) != 1 or not given[0].partition("=")[2].startswith("@"):
        # Any other use of the stream's name stays in the pairs, so that `read_arguments` reports it.
        return None, [*pairs]
    path = given[0].partition("=@")[2]
    return ItemInput.of_file(path, raw=raw), [pair for pair in pairs if pair != given[0]]
