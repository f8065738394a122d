"""Generated and mutated messages through the compiled protobuf codec: `python -m tests.fuzz.protobuf --seed 7`.

Whenever it handles a value or a message, the codec in Python, which uses protobuf's runtime, must give the same bytes,
apart from the order of a map's entries, or the same value.
`make fuzz-protobuf` runs this with sanitizers, and then with ``--leaks``.
"""

import argparse
import collections
import dataclasses
import datetime
import decimal
import enum
import functools
import gc
import itertools
import math
import random
import sys
import uuid
from typing import Annotated, Literal

import pydantic
from google.protobuf import descriptor_pb2, descriptor_pool
from google.protobuf.message_factory import GetMessageClass

import rpcfw
from rpcfw._core.codec import plan_of
from rpcfw._core.interface import spec_of
from rpcfw._core.tree import node_of
from rpcfw._protocols.protobuf.converter import Direction
from rpcfw._protocols.protobuf.forms import Forms
from rpcfw._protocols.protobuf.method import ProtoMethod, _whole
from rpcfw._protocols.protobuf.model_fields import varint

DECLINED = object()
LEAKED_BLOCKS = 2000


class Color(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Level(enum.IntEnum):
    OFF = 0
    HIGH = 7


EDGES = [sign * 2**bits + step for sign in (1, -1) for bits in (7, 31, 32, 53, 63, 64) for step in (-1, 0)]
ZONE = datetime.timezone(datetime.timedelta(hours=-3))
VALUES = {
    bool: [False, True],
    int: [0, 0, 1, 5, -1, 300],
    float: [0.0, -0.0, 1.5, 0.1, -2.0, 1e30, 1e-320, math.nan],
    str: ["", "", "tea", "größe 茶 🍵", "\0", "x" * 130, "y" * 17_000],
    bytes: [b"", b"\0\xff", b"z" * 200],
    Color: [*Color],
    Level: [*Level],
    Literal["a", "b"]: ["a", "b"],
    uuid.UUID: [
        uuid.UUID(int=0),
        uuid.UUID(int=2**128 - 1),
        uuid.UUID("f81d4fae-7dec-11d0-a765-00a0c91e6bf6"),
    ],
    decimal.Decimal: [
        *map(decimal.Decimal, ["0", "-0.00", "1.10", "1E+30", "1e-9", "9" * 40, "19.99", "NaN"])
    ],
    datetime.date: [datetime.date(2026, 2, 28)],
    datetime.datetime: [
        datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC),
        datetime.datetime(1901, 5, 6, 7, 8, 9, 123456, tzinfo=ZONE),
        datetime.datetime(2000, 2, 29, 23, 59, 59, 999_999, tzinfo=datetime.UTC),
        datetime.datetime(2100, 3, 1, tzinfo=ZONE),
        datetime.datetime.min.replace(tzinfo=datetime.UTC),
        datetime.datetime.max.replace(tzinfo=datetime.UTC),
    ],
}
CONSTRAINED = {
    Annotated[int, pydantic.Field(ge=1)]: [1, 5],
    Annotated[str, pydantic.Field(max_length=3)]: ["", "tea"],
    Annotated[float, pydantic.Field(lt=1)]: [0.0, 0.5],
    Annotated[list[int], pydantic.Field(min_length=1)]: [[0], [1, 2]],
    Annotated[decimal.Decimal, pydantic.Field(max_digits=4, decimal_places=2)]: [decimal.Decimal("19.99")],
    Annotated[datetime.datetime, pydantic.Field(gt=datetime.datetime(1900, 1, 1, tzinfo=ZONE))]: VALUES[
        datetime.datetime
    ][:4],
    Annotated[str, pydantic.AfterValidator(str.upper)]: ["", "tea"],
    Annotated[int, pydantic.BeforeValidator(abs)]: [0, -1],
}
KEYS = {str: VALUES[str][:6], int: VALUES[int], bool: VALUES[bool]}
ODD = [
    *(*EDGES, None, True, 3, 2.5, 1e39, math.inf, math.nan, "3", "\ud800", bytearray(b"a"), Level.HIGH),
    *((), {}, [None], {"a": None}, {1: 1}, decimal.Decimal(1)),
    datetime.datetime(2026, 1, 1),
    datetime.datetime.max.replace(tzinfo=ZONE),
    datetime.datetime(2026, 1, 1, tzinfo=datetime.timezone(datetime.timedelta(microseconds=1))),
]
LISTS = [18_001, 18_002, 18_003, 18_004, 18_005, 18_006]


class Generator:
    """Creates types, each with a function that creates its values."""

    def __init__(self, rng):
        self.rng, self.numbers = rng, itertools.count()

    def type(self, depth, in_model):
        rng = self.rng
        kind = rng.choice(["leaf"] * 5 + ["list", "list", "dict", "optional", "class"] if depth else ["leaf"])
        if kind == "class":
            return self.cls(depth - 1, rng.random() < (0.9 if in_model else 0.5))
        if kind == "leaf":
            declared, values = rng.choice([*VALUES.items(), *(CONSTRAINED.items() if in_model else ())])
            return declared, lambda: rng.choice(values)
        inner, make = self.cls(depth - 1, in_model) if rng.random() < 0.3 else self.type(depth - 1, in_model)
        if kind == "list":
            return list[inner], lambda: [self.spoiled(make) for _ in range(rng.choice([0, 1, 3]))]
        if kind == "dict":
            key = rng.choice([str, str, int, bool])
            return dict[key, inner], lambda: {
                each: self.spoiled(make) for each in rng.sample(KEYS[key], rng.randrange(3))
            }
        return inner | None, lambda: None if rng.random() < 0.4 else make()

    def spoiled(self, make):
        return self.rng.choice(ODD) if self.rng.random() < 0.01 else make()

    def fields(self, depth, in_model):
        """Return the name, type, value function and default of some fields. Those with a default come last."""
        made = [self.type(depth, in_model) for _ in range(self.rng.randint(1, 6))]
        required = self.rng.randint(0, len(made))
        return [
            (f"f{place}", declared, make, ... if place < required else self.default(declared, make))
            for place, (declared, make) in enumerate(made)
        ]

    def default(self, declared, make):
        options = [make() for _ in range(3)]
        return next((each for each in options if each in (None, [], {})), options[0])

    def as_default(self, value):
        is_constant = value is None or isinstance(value, bool | int | float | str | bytes | enum.Enum)
        return {"default": value} if is_constant else {"default_factory": lambda: value}

    def in_model(self, default):
        has_factory = default is not ... and self.rng.random() < 0.15
        return pydantic.Field(default_factory=lambda: default) if has_factory else default

    def cls(self, depth, is_model):
        rng, name, fields = self.rng, f"Message{next(self.numbers)}", self.fields(depth, is_model)
        if is_model:
            cls = pydantic.create_model(
                name, **{field: (kind, self.in_model(default)) for field, kind, _, default in fields}
            )
        else:
            specs = [
                (
                    field,
                    kind,
                    dataclasses.field(**({} if value is ... else self.as_default(value))),
                )
                for field, kind, _, value in fields
            ]
            cls = dataclasses.make_dataclass(name, specs, frozen=rng.random() < 0.3, slots=rng.random() < 0.3)

        def make():
            given = {
                field: self.spoiled(each)
                for field, _, each, default in fields
                if default is ... or rng.random() < 0.5
            }
            if not is_model:
                return cls(**given)
            names = {*given} - {rng.choice(fields)[0] if rng.random() < 0.05 else ""}
            return cls.model_construct(names, **given)

        return cls, make

    def method(self):
        """Return the encoders, decoders, value functions and descriptors of a method's request and reply."""
        fields, (result, make) = self.fields(2, False), self.type(3, False)
        scope = {}
        exec(f"async def call(self, {', '.join(field[0] for field in fields)}): ...", scope)
        scope["call"].__annotations__ = {**{field: kind for field, kind, _, _ in fields}, "return": result}
        scope["call"].__defaults__ = tuple(default for *_, default in fields if default is not ...)
        service = rpcfw.service(f"fuzz.Service{next(self.numbers)}")(
            type("Service", (), {"call": scope["call"]})
        )
        codec = ProtoMethod(spec_of(service).methods["call"])
        if codec.described and self.rng.random() < 0.5:
            codec = codec.described
        codec.build()
        return [
            (
                codec.encode_request,
                codec.decode_request,
                lambda: tuple(self.spoiled(each[2]) for each in fields),
                codec.descriptor.input_type,
            ),
            (
                codec.encode_result,
                codec.decode_result,
                lambda: self.spoiled(make),
                codec.descriptor.output_type,
            ),
        ]

    def proto_file(self):
        """Return the codec of a message with the numbers and types that only a .proto file can have."""
        rng, known = self.rng, descriptor_pb2.FieldDescriptorProto
        types = {
            "INT32": int,
            "UINT32": int,
            "UINT64": int,
            "INT64": int,
            "FLOAT": float,
            "DOUBLE": float,
            "BOOL": bool,
        }
        file = descriptor_pb2.FileDescriptorProto(name="fuzz.proto", syntax="proto3")
        message, specs, makers = file.message_type.add(name="Numbers"), [], []
        for number in rng.sample([1, 2, 3, 15, 16, 2047, 2048, 18_002, 2**29 - 1], 5):
            name, is_repeated = rng.choice([*types]), rng.random() < 0.4
            field = message.field.add(name=f"f{number}", number=number, type=getattr(known, f"TYPE_{name}"))
            field.label = known.LABEL_REPEATED if is_repeated else known.LABEL_OPTIONAL
            if is_repeated and rng.random() < 0.3:
                field.options.packed = False
            values = VALUES[types[name]] * 8 + EDGES * (name != "BOOL")
            zero = dataclasses.field(default_factory=list) if is_repeated else types[name]()
            specs.append((field.name, list[types[name]] if is_repeated else types[name], zero))
            makers.append(
                lambda v=values, r=is_repeated: rng.choices(v, k=rng.choice([0, 3])) if r else rng.choice(v)
            )
        pool, cls = descriptor_pool.DescriptorPool(), dataclasses.make_dataclass("Numbers", specs)
        pool.Add(file)
        descriptor = pool.FindMessageTypeByName("Numbers")
        codec = _whole(
            descriptor, Forms().of(node_of(cls)), plan_of(cls), Direction(is_request=True, is_described=False)
        )
        assert all(hasattr(each, "args") for each in codec), (
            "the compiled codec must support generated classes"
        )
        return [(*codec, lambda: cls(*map(self.spoiled, makers)), descriptor)]

    def mutated(self, data, other):
        rng = self.rng
        at, number = rng.randint(0, min(len(data), 400)), rng.choice([0, *range(1, 8), 99, *LISTS, 2**29])
        content = rng.choice(
            [b"", b"\x01", b"\x02\x03", b"\x80", rng.randbytes(8), b"\xff" * 9 + b"\x01", other[:40]]
        )
        field = rng.choice([
            varint(number << 3 | 2) + varint(len(content)) + content,
            varint(number << 3 | rng.randrange(8)) + content,
            varint(number << 3) + varint(rng.choice(EDGES) % 2**70),
        ])  # fmt: skip
        return rng.choice([
            data[:at],
            data[at:],
            data + other,
            data + field,
            field + data,
            data[:at] + rng.randbytes(1) + data[at + 1 :],
            data[:at] + rng.randbytes(1) + data[at:],
            data[:at] + data[at + 1 :],
            data[:at] + bytes(byte ^ 1 << rng.randrange(8) for byte in data[at : at + 1]) + data[at + 1 :],
            data[:at] + b"".join(bytes([byte | 0x80, 0]) for byte in data[at : at + 1]) + data[at + 1 :],
        ])  # fmt: skip


def described(value):
    """Return everything that a handler could notice about a value."""
    if isinstance(value, pydantic.BaseModel):
        return (
            type(value),
            sorted(value.model_fields_set),
            described([*vars(value).items()]),
            value.model_extra,
        )
    if dataclasses.is_dataclass(value):
        return type(value), [described(getattr(value, field.name)) for field in dataclasses.fields(value)]
    if isinstance(value, dict):
        return dict, {described(key): described(part) for key, part in value.items()}
    if isinstance(value, list | tuple):
        return type(value), [*map(described, value)]
    return type(value), repr(value)


def content_of(descriptor, data):
    """Return a serialized message in a form that does not depend on the order of its maps' entries."""
    if not has_maps(descriptor):
        return data
    return sorted(data), GetMessageClass(descriptor).FromString(data).SerializeToString(deterministic=True)


@functools.cache
def has_maps(descriptor):
    nested = [field.message_type for field in descriptor.fields if field.message_type]
    return descriptor.GetOptions().map_entry or any(map(has_maps, nested))


def compare(codec, given, counts, name, describe=described):
    """Run both implementations of an encoder or decoder. Return the result, or None if `given` is invalid."""
    layout, in_python, *guard = codec.args
    try:
        found = codec.func(layout, lambda _: DECLINED, *guard, given)
    except ValueError:  # from the check of a large message, which is in Python
        found = DECLINED
    try:
        expected = in_python(given)
    except ValueError as error:
        if found is not DECLINED:
            raise AssertionError(f"accepted {given!r:.2000} as {found!r:.2000}") from error
        counts[f"{name}, invalid"] += 1
        return None
    if found is not DECLINED:
        assert describe(found) == describe(expected), f"{given!r:.2000}\n{found!r:.2000}\n{expected!r:.2000}"
    counts[f"{name}, {'declined' if found is DECLINED else 'equal'}"] += 1
    return expected


def codecs_of(generator, count):
    """Return `count` codecs whose encoder the compiled core supports. It may not support the decoder."""
    codecs = []
    while len(codecs) < count:
        made = generator.proto_file() if generator.rng.random() < 0.15 else generator.method()
        codecs += [each for each in made if hasattr(each[0], "args")]
    return codecs


def fuzz(generator, codecs, messages):
    """Check a number of messages. Return how often each outcome occurred."""
    counts = collections.Counter()
    while counts.total() < messages:
        encode, decode, make, descriptor = generator.rng.choice(codecs)
        last = b""
        for _ in range(5):
            data = compare(encode, make(), counts, "value", functools.partial(content_of, descriptor))
            if data is not None and hasattr(decode, "args"):
                compare(decode, data, counts, "message")
                for _ in range(4):
                    compare(decode, generator.mutated(data, last), counts, "mutated")
                last = data
    return counts


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--messages", type=int, default=1_000_000)
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(1 << 32))
    parser.add_argument("--leaks", action="store_true", help="fail if memory grows with the messages")
    options = parser.parse_args()
    generator, counts, blocks = Generator(random.Random(options.seed)), collections.Counter(), []
    # Each type fills caches in Python when it first has some error, so a search for leaks uses few types.
    codecs = codecs_of(generator, 50 if options.leaks else max(50, options.messages // 1000))
    first_state = generator.rng.getstate()
    for tenth in range(1, 11):
        if (
            options.leaks and tenth == 6
        ):  # the second half repeats the first, whose errors have filled the caches
            generator.rng.setstate(first_state)
        counts += fuzz(generator, codecs, options.messages // 10)
        gc.collect()
        blocks.append(sys.getallocatedblocks())
        print(f"seed {options.seed}: {tenth}0%", end="\r", flush=True)
    for outcome, count in sorted(counts.items()):
        print(f"{count:>12,} x {outcome:<20}")
    growth = blocks[-1] - blocks[4]
    print(
        f"seed {options.seed}: {counts.total():,} messages of {len(codecs):,} types agree; {growth:+,} blocks"
    )
    return options.leaks and growth > LEAKED_BLOCKS


if __name__ == "__main__":
    sys.exit(main())
