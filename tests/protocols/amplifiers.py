"""Messages that are small on the wire and large in memory, and a server with 800 MiB that receives them.

`python -m tests.protocols.amplifiers [SHAPE ...]` prints the server's peak memory and CPU time for each request.
A name such as `wide_model_in_table` selects a shape in one of the `PLACES`.
"""

import asyncio
import contextlib
import dataclasses
import decimal
import enum
import functools
import gzip
import logging
import operator
import os
import pathlib
import struct
import sys
import time
import types
import urllib.parse
import uuid
from collections.abc import AsyncIterator
from typing import Annotated, Any, Literal

import msgspec
import pydantic
import sqlmodel

import rpcfw
from rpcfw._protocols.protobuf.messages import ProtoEnum
from rpcfw._protocols.protobuf.model_fields import varint
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from tests.platforms import resource
from tests.protocols.grpc.raw import Peer, framed
from tests.protocols.http.raw import Connection
from tests.protocols.mcp import raw as mcp
from tests.support.raw_peer import SERVICE, RawPeer

CAP_BYTES = 800 << 20
MAX_MESSAGE_BYTES = 16 << 20
ROOT = pathlib.Path(__file__).parents[2]


def model(name, count, field, **options):
    return pydantic.create_model(name, **{f"f{n}": field for n in range(count)}, **options)


def record(name, count, declared, **default):
    fields = [(f"f{n}", declared, dataclasses.field(**default)) for n in range(count)]
    return dataclasses.make_dataclass(name, fields, slots=True)


def union(count, **options):
    members = [model(f"Kind{n}", 10, (int, ...), kind=(Literal[f"k{n}"], ...)) for n in range(count)]
    return Annotated[functools.reduce(operator.or_, members), pydantic.Field(**options)]


def nested(data, number=1):
    """Return a length-delimited protobuf field."""
    return varint(number << 3 | 2) + varint(len(data)) + data


def reject(value):
    raise ValueError("rejected")


class State(ProtoEnum):
    UNSPECIFIED = 0
    ON = 1


class Access(enum.IntFlag):
    READ = 1


class Sum(pydantic.BaseModel):
    kind: Literal["sum"] = "sum"
    left: "Sum | Product | None" = None


class Product(pydantic.BaseModel):
    kind: Literal["product"] = "product"
    left: "Sum | Product | None" = None


class NumericExtras(pydantic.BaseModel, extra="allow"):
    __pydantic_extra__: dict[str, float]


class Cheap(pydantic.BaseModel):
    cheap: int


class Row(sqlmodel.SQLModel, table=True):
    __tablename__ = "amplifiers_row"
    id: int | None = sqlmodel.Field(default=None, primary_key=True)


@pydantic.dataclasses.dataclass
class Point:
    x: int = 0


class TypedExtras(pydantic.BaseModel, extra="allow"):
    __pydantic_extra__: dict[str, Literal[tuple(f"country_{n}" for n in range(250))]]


@dataclasses.dataclass
class Shape:
    """A list of `count` equal items. `proto` is one item as field 1 of a message, if protobuf has that form."""

    declared: Any
    item: Any
    count: int
    proto: bytes | None = nested(b"")
    connect: Any = None
    in_model: bool = True
    is_held: bool = False
    place: str = ""  # one of PLACES, or "unknown_field"


def repeated(wrap, value, times):
    return functools.reduce(lambda inner, _: wrap(inner), range(times), value)


Ten, Small = model("Ten", 10, (int, ...)), record("Small", 2, int)
Positive = Annotated[int, pydantic.Field(gt=0)]
TEN = {f"f{n}": 1 for n in range(10)}
TEN_PROTO = b"".join(bytes([n << 3, 1]) for n in range(1, 11))
KEY = "\x01" * 30_000
WideStruct = msgspec.defstruct("WideStruct", [(f"f{n}", int, 0) for n in range(600)])
Closed = [
    model(f"Closed{n}", 0, None, kind=(Literal[n], n), __config__={"extra": "forbid"}) for n in range(12)
]

INVALID = {
    "numeric_extras": Shape(NumericExtras, {f"k{n}": "x" for n in range(240_000)}, 1, None),
    "missing": Shape(model("Required", 10, (Positive, ...)), {}, 240_000),
    "missing_tiny": Shape(model("Required600", 600, (Positive, ...)), {}, 2_500),
    "union": Shape(union(8), {}, 100_000, nested(nested(b"")), {"kind0_value": {}}),
    "long_key": Shape(
        dict[str, list[Positive]],
        {KEY: [0] * 30_000},
        1,
        nested(nested(nested(KEY.encode()) + nested(nested(bytes(30_000)), 2))),
        {"values": {KEY: {"values": [0] * 30_000}}},
    ),
    "choices": Shape(Literal[tuple(f"c{n}" for n in range(256))], 0, 490_000, None),
    "pattern": Shape(
        Annotated[str, pydantic.Field(pattern="|".join(f"word{n}" for n in range(200)))], "", 490_000
    ),
    "copied_input": Shape(model("Required60", 60, (int, ...)), {"junk": "a" * 15_000_000}, 1, None),
}
"""Requests whose errors would fill the memory if pydantic kept all of them."""

AMPLIFYING = {
    "recursive_union": Shape(
        Sum | Product,
        repeated(lambda inner: {"left": inner}, {"kind": "x"}, 24),
        1,
        None,  # protobuf always says which member it is
    ),
    "forbidden": Shape(functools.reduce(operator.or_, Closed), dict.fromkeys("abcdefghij", 0), 20_000, None),
    "forbidden_keys": Shape(
        functools.reduce(operator.or_, Closed), {"kind": 0, **{f"k{n}": 0 for n in range(200_000)}}, 1, None
    ),
    "wide_model": Shape(model("WideModel", 300, (list[int], [])), {}, 240_000),
    "wide_dataclass": Shape(record("Wide", 600, int, default=0), {}, 240_000, in_model=False),
    "wide_small": Shape(record("Lists", 600, list[int], default_factory=list), {}, 20_000, in_model=False),
    "wide_struct": Shape(WideStruct, {}, 240_000, in_model=False),
    "nested_default": Shape(
        record("Outer", 20, (Inner := record("Inner", 300, int, default=0)), default_factory=Inner),
        {},
        20_000,
        in_model=False,
    ),
    "deep_default": Shape(
        model("Deep", 1, (dict[str, list[int]], {str(n): [n] for n in range(50)})), {}, 240_000
    ),
    "factory": Shape(
        record("Grid", 1, list[list[int]], default_factory=lambda: [[0] * 1000]), {}, 240_000, in_model=False
    ),
    "decimal": Shape(decimal.Decimal, "1", 4_000_000, nested(b"1"), in_model=False),
    "hooks": Shape(Annotated[int, pydantic.BeforeValidator(abs)], 1, 4_000_000, b"\x08\x01", in_model=False),
    "typed_extras": Shape(TypedExtras, {f"k{n}": "x" for n in range(240_000)}, 1, None),
    "url": Shape(pydantic.AnyUrl, "a:b", 2_700_000, nested(b"a:b"), in_model=False),
    "enum": Shape(State, 2, 4_000_000, b"\x08\x02", in_model=False),
    "flag": Shape(
        list[Access],
        [*range(400_000)],
        1,
        nested(nested(b"".join(map(varint, range(400_000))))),
        {"values": [*range(400_000)]},
        in_model=False,
    ),
}
"""Requests that exceed a limit."""

ORDINARY = {
    "ints": Shape(int, 1 << 20, 2_000_000, b"\x08\x80\x80\x40", in_model=False),
    "strings": Shape(str, "abcdefghijklm", 1_000_000, nested(b"abcdefghijklm"), in_model=False),
    "uuids": Shape(uuid.UUID, "1" * 32, 400_000, nested(b"1" * 32), in_model=False),
    "dataclasses": Shape(Small, {"f0": 1, "f1": 1}, 200_000, nested(TEN_PROTO[:4]), in_model=False),
    "models": Shape(Ten, TEN, 40_000, nested(TEN_PROTO)),
    "known_enum": Shape(State, 1, 1_000_000, b"\x08\x01", in_model=False),
    "combined_flags": Shape(Access, 6, 300_000, b"\x08\x06", in_model=False),
    "sparse": Shape(model("Sparse", 25, (str | None, None)), {"f0": "a"}, 150_000, nested(nested(b"a"))),
    "recursive": Shape(
        Sum | Product,
        repeated(lambda inner: {"kind": "sum", "left": inner}, None, 30),
        100,
        nested(nested(repeated(lambda inner: nested(nested(inner), 2), b"", 30))),
    ),
    "hashed_keys": Shape(
        dict[str, list[float]],
        {"k" * 64: [0.5] * 768},
        300,
        nested(nested(nested(b"k" * 64) + nested(nested(bytes(8 * 768)), 2))),
    ),
    "tagged": Shape(
        union(8, discriminator="kind"),
        {**TEN, "kind": "k0"},
        20_000,
        nested(nested(TEN_PROTO + b"\x58\x01")),
        {"kind0_value": {**TEN, "kind": 1}},
    ),
}
"""Large requests that must succeed."""

Attribute = pydantic.create_model("Attribute", key=str, value=model("Value", 1, (int, ...)))
BATCHES = {
    "spans": Shape(
        pydantic.create_model("Span", name=str, attributes=list[Attribute]),
        {"name": "GET /", "attributes": [{"key": "key1", "value": {"f0": 1}}] * 16},
        8192,
        nested(nested(b"GET /") + nested(nested(b"key1") + nested(b"\x08\x01", 2), 2) * 16),
    ),
    "embeddings": Shape(
        model("Embedding", 1, (list[float], ...)),
        {"f0": [0.123456789] * 1536},
        400,
        nested(nested(struct.pack("<d", 0.123456789) * 1536)),
    ),
}
"""Ordinary requests with more than 250,000 objects or 500,000 values."""

BORDERLINE = {
    "most_retries": dataclasses.replace(
        AMPLIFYING["recursive_union"], item=repeated(lambda inner: {"left": inner}, {"kind": "x"}, 14)
    ),
    "most_floats": Shape(Annotated[float, pydantic.Field(ge=0)], 0, 6_500_000, None, in_model=False),
    "most_wide_model": dataclasses.replace(AMPLIFYING["wide_model"], count=1_450),
    "most_wide": dataclasses.replace(AMPLIFYING["wide_dataclass"], count=5_000),
    "most_wide_struct": dataclasses.replace(AMPLIFYING["wide_struct"], count=15_000),
    "most_decimal": dataclasses.replace(AMPLIFYING["decimal"], count=2_000_000),
    "most_url": dataclasses.replace(AMPLIFYING["url"], count=500_000),
    "most_enum": dataclasses.replace(AMPLIFYING["enum"], count=260_000),
    "most_ints": Shape(int, -32, 16_000_000, None, in_model=False),
}
"""The most expensive requests within the limits. They are only measured."""

WIDE_TEXT = "\u0101"  # the shortest string that becomes a new object of 80 bytes
ANY_MAP = nested(nested(nested(nested(b"a") + nested(b"\x08\x00", 2)), 5))
ANY_LIST = nested(nested(b"", 6))
Empty = model("Empty", 0, None)
WideMember = model("WideMember", 300, (list[int], []))

CROWDED = {
    "maps_in_any": Shape(Any, {"a": None}, 900_000, ANY_MAP, in_model=False),
    "full_maps_in_any": Shape(
        Any, {WIDE_TEXT: WIDE_TEXT, "\u0102": WIDE_TEXT}, 900_000, None, in_model=False
    ),
    "lists_in_any": Shape(Any, [], 900_000, ANY_LIST, in_model=False),
    "maps_in_model": Shape(Any, {"a": None}, 700_000, ANY_MAP),
    "lists_in_model": Shape(Any, [], 900_000, ANY_LIST),
    "deep_lists_in_model": Shape(Any, repeated(lambda inner: [inner], 0, 20), 40_000, None),
    "deep_maps_in_model": Shape(Any, repeated(lambda inner: {"a": inner}, 0, 20), 40_000, None),
    "unknown_maps": Shape(int, {"a": None}, 700_000, None, place="unknown_field"),
    "unknown_lists": Shape(int, [], 900_000, None, place="unknown_field"),
    "typed_maps": Shape(dict[str, int], {"a": 0}, 700_000, nested(nested(nested(b"a")))),
    "short_strings": Shape(str, WIDE_TEXT, 2_800_000, nested(WIDE_TEXT.encode())),
    "small_ints": Shape(int, -9, 2_800_000, b"\x08\x01"),
    "ints_in_any": Shape(Any, -9, 2_800_000, None),
    "empty_models": Shape(Empty, {}, 900_000),
    "small_models": Shape(model("One", 1, (int, 0)), {"f0": 1}, 700_000, nested(b"\x08\x01")),
    "empty_dataclasses": Shape(record("Nothing", 0, int), {}, 900_000, in_model=False),
    "pydantic_dataclasses": Shape(Point, {}, 800_000, in_model=False),
    "table_rows": Shape(Row, {}, 170_000, in_model=False),
    "named_items": Shape(Empty | Cheap, {"$member": "Empty", "$value": {}}, 300_000, nested(nested(b""))),
    "unnamed_items": Shape(Empty | Cheap, {}, 700_000, None),
    "fake_names": Shape(WideMember | Cheap, {"$member": "Cheap", "$value": {"cheap": 0}}, 20_000, None),
}
"""Requests with very many small values, and slightly more than the limit allows. `Server.fill` shortens them."""

PLACES = ("named_member", "unnamed_member", "fake_member", "pydantic_dataclass", "table")
"""The places that a shape's list can have, other than a field of the argument."""
PLACED = {
    f"{name}_in_{place}": dataclasses.replace(shape, place=place)
    for name, shape in (INVALID | AMPLIFYING).items()
    for place in PLACES
    if shape.declared is not WideStruct  # pydantic does not support it
}

HELD = Shape(record("Sets", 14, set[str], default_factory=set), {}, 60_000, in_model=False, is_held=True)
"""A request within the limits, whose objects stay in memory like those of a call that is still running."""

SHAPES = INVALID | AMPLIFYING | ORDINARY | BATCHES | BORDERLINE | CROWDED | PLACED | {"held": HELD}
PROTOCOLS = ("native", "json", "gzip", "msgpack", "query", "ndjson", "mcp", "grpc", "connect")
MAIN_PROTOCOLS = ("native", "json", "grpc")


def class_of(name, shape):
    """Return the class of the argument that holds a shape."""
    name, rows = f"Batch_{name}", list[shape.declared]
    if shape.place == "table":
        namespace = {
            "__annotations__": {"rows": rows, "id": int | None},
            "rows": sqlmodel.Field(sa_type=sqlmodel.JSON),
            "id": sqlmodel.Field(default=None, primary_key=True),
        }
        return type(sqlmodel.SQLModel)(name, (sqlmodel.SQLModel,), namespace, table=True)
    if shape.place == "pydantic_dataclass":
        return pydantic.dataclasses.dataclass(type(name, (), {"__annotations__": {"rows": rows}}))
    if shape.place.endswith("member"):
        return pydantic.create_model(name, rows=pydantic.create_model(f"{name}_member", rows=rows) | Cheap)
    if shape.in_model:
        return pydantic.create_model(name, rows=rows)
    return dataclasses.make_dataclass(name, [("rows", rows)])


def data_of(name, shape, rows):
    """Return the built-in data of that argument."""
    match shape.place:
        case "named_member":
            return {"rows": {"$member": f"Batch_{name}_member", "$value": {"rows": rows}}}
        case "unnamed_member":
            return {"rows": {"rows": rows}}
        case "fake_member":  # the name is not that of the member that pydantic selects
            return {"rows": {"$member": "Cheap", "$value": {"cheap": 0}, "rows": rows}}
        case "unknown_field":
            return {"rows": [], "unknown": rows}
    return {"rows": rows}


def methods_of(name, shape):
    batch, held = class_of(name, shape), []

    async def put(self, batch: batch) -> int:
        held.extend([batch] * shape.is_held)
        return len(getattr(batch.rows, "rows", batch.rows))

    async def get(self, batch: batch) -> int:
        return len(batch.rows)

    async def upload(self, batches: AsyncIterator[batch]) -> int:
        return sum([len(batch.rows) async for batch in batches])

    methods = {name: put, f"{name}_get": rpcfw.http.get(f"/{name}")(get), f"{name}_upload": upload}
    for key, method in methods.items():
        method.__name__ = key
    return methods


async def usage(self) -> tuple[float, int]:
    """Return the CPU seconds and the peak memory in MiB. This requires Linux."""
    status = pathlib.Path("/proc/self/status").read_text()  # `ru_maxrss` would include the parent's peak
    return time.process_time(), int(status.partition("VmHWM:")[2].split()[0]) >> 10


def service_of(names):
    methods = {key: method for name in names for key, method in methods_of(name, SHAPES[name]).items()}
    return rpcfw.service(SERVICE)(type("Store", (), {**methods, "usage": usage}))


def carries(protocol, shape):
    """Return whether a protocol can carry a shape."""
    if shape.place in ("unnamed_member", "fake_member") and protocol == "grpc":
        return False  # a `oneof` always says which member it is
    if shape.place and protocol not in MAIN_PROTOCOLS:
        return False
    if protocol == "query":
        return len(msgspec.json.encode(shape.item)) * shape.count < 8_000
    return shape.proto is not None or protocol not in ("grpc", "connect")


@dataclasses.dataclass
class Server:
    """A server in another process, on a port of its own."""

    endpoint: rpcfw.Endpoint

    async def usage(self):
        return (await self._http(f"/{SERVICE}/usage", b"{}", {})).json()

    async def fill(self, protocol, name):
        """Send fewer and fewer items of a shape until they are within the limits, and return their number."""
        shape = SHAPES[name]
        item = {"native": msgspec.msgpack.encode(shape.item), "grpc": shape.proto}.get(protocol)
        count = min(
            shape.count, (MAX_MESSAGE_BYTES - 1024) // len(item or msgspec.json.encode(shape.item) + b",")
        )
        while (reply := await self.send(protocol, name, count)) != ("OK", ""):
            assert "memory" in reply[1], (name, count, reply)
            count = count * 9 // 10
        return count

    async def send(self, protocol, name, count=None):
        """Send a shape, and return the code and the message of the reply."""
        shape, rpc_path = SHAPES[name], f"/{SERVICE}/{name.title().replace('_', '')}"
        count = count or shape.count
        item = shape.connect if shape.connect and protocol == "connect" else shape.item
        batch = data_of(name, shape, [item] * count)
        if protocol == "native":
            return await self._native(name, msgspec.msgpack.encode({"batch": batch}))
        if protocol == "grpc":
            message = shape.proto * count
            if shape.place == "named_member":
                message = nested(nested(message))
            with contextlib.closing(await Peer.open(self.endpoint)) as peer:
                reply = await peer.ask(rpc_path, framed(nested(message)))
            return reply.code, urllib.parse.unquote(
                {**reply.headers, **reply.trailers}.get("grpc-message", "")
            )
        if protocol == "mcp":
            reply = await self._http(
                *mcp.tool_call(f"{SERVICE}.{name}", msgspec.json.encode({"batch": batch}))
            )
            error = mcp.error_of(reply.json())
            return (error["code"], error["message"]) if error else ("OK", "")
        path, body, headers = f"/{SERVICE}/{name}", msgspec.json.encode({"batch": batch}), {}
        if protocol == "gzip":
            body, headers = gzip.compress(body, 1), {"content-encoding": "gzip"}
        elif protocol == "msgpack":
            body, headers = msgspec.msgpack.encode({"batch": batch}), {"content-type": "application/msgpack"}
        elif protocol == "query":
            path, body = f"GET /{name}?batch={msgspec.json.encode(batch).decode()}", b""
        elif protocol == "ndjson":
            path, body = f"{path}_upload", msgspec.json.encode(batch) + b"\n"
            headers = {"content-type": "application/x-ndjson"}
        elif protocol == "connect":
            path, headers = rpc_path, {"connect-protocol-version": "1"}
        reply = await self._http(path, body, headers)
        return ("OK", "") if reply.status == 200 else (reply.json()["code"].upper(), reply.json()["message"])

    async def _http(self, path, body, headers):
        with contextlib.closing(await Connection.open(self.endpoint)) as connection:
            return await connection.ask(path, body, headers)

    async def _native(self, name, body):
        peer = await RawPeer.connect(types.SimpleNamespace(endpoint=self.endpoint))
        try:
            await peer.write_all(peer.chunks(name, body))
            await peer.reply(peer.last_stream)
        except rpcfw.RpcError as error:
            return error.code.name, error.message
        finally:
            await peer.close()
        return "OK", ""


@contextlib.asynccontextmanager
async def capped_server(*names, limit="RLIMIT_DATA"):
    """Start a server for some shapes in a process whose resource `limit` is 800 MiB."""
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", __spec__.name, "--serve", limit, *names, stdin=pipe, stdout=pipe, cwd=ROOT
    )
    try:
        yield Server(rpcfw.Endpoint.parse((await process.stdout.readline()).decode().strip()))
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.communicate()


async def serve(limit, *names):
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    resource.setrlimit(getattr(resource, limit), (CAP_BYTES, CAP_BYTES))
    logging.disable(logging.WARNING)
    service = service_of(names)()
    async with rpcfw.serve(
        service, listen="tcp://127.0.0.1:0", protocols=[Http(), Grpc(), mcp.EveryMethod()]
    ) as server:
        print(server.endpoint, flush=True)
        await asyncio.to_thread(os.read, 0, 1)  # until the parent exits


async def measure(names):
    logging.disable(logging.WARNING)
    for name in names:
        async with capped_server(name) as server:
            for protocol in (each for each in PROTOCOLS if carries(each, SHAPES[name])):
                before, _ = await server.usage()
                code, message = await server.send(protocol, name)
                after, peak = await server.usage()
                print(f"{name:17}{protocol:8}{after - before:5.2f} s {peak:4} MiB  {code} {message[-60:]}")


if __name__ == "__main__":
    given = tuple(sys.argv[1:])
    asyncio.run(
        serve(*given[1:])
        if "--serve" in given
        else measure(given or [name for name in SHAPES if not SHAPES[name].is_held and name not in PLACED])
    )
