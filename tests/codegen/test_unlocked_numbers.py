"""Over gRPC, a value never arrives in another field, even without a lock file."""

import asyncio
import contextlib
import textwrap
from pathlib import Path

import pytest

import rpcfw
from rpcfw import Code, RpcError
from rpcfw._protocols.grpc import versions
from rpcfw._protocols.grpc.server import protocol
from rpcfw._protocols.protobuf.method import proto_method
from rpcfw_codegen import generate_proto, write
from tests.support.versions import GRPC, connected, refused

BOTH = pytest.mark.parametrize("way", GRPC)
MOVED = "do not agree on the protobuf number of .*create a lock file from the older version"
BANK = """
import dataclasses, enum, pydantic, rpcfw
from collections.abc import AsyncIterator

class Speed(enum.Enum):
    SLOW = "slow"
    FAST = "fast"

class Level(enum.IntEnum):
    LOW = enum.auto()
    HIGH = enum.auto()

class Payee(pydantic.BaseModel):
    name: str = ""
    city: str = ""
    parent: "Payee | None" = None

@dataclasses.dataclass
class Receipt:
    text: str = ""
    total: int = 0

class Declined(rpcfw.ServiceError):
    reason: str = ""
    limit: int = 0

@rpcfw.service("tests.Bank")
class Bank:
    @rpcfw.method(raises=[Declined])
    async def transfer(self, payees: dict[str, Payee], speed: Speed, level: Level, cents: int = 0) -> Receipt:
        return Receipt(text=f"{payees['a'].name} {speed.value} {level.name} {cents}")

    async def load(self, rows: AsyncIterator[int]) -> int:
        return sum([row async for row in rows])
"""
MOVES = {
    "inserted parameter": ("cents: int = 0)", "fee: int = 0, cents: int = 0)"),
    "replaced last parameter": ("cents", "fee"),
    "inserted field of a model in a map": ("    city:", "    street: str = ''\n    city:"),
    "swapped fields of the result": (
        '    text: str = ""\n    total: int = 0',
        '    total: int = 0\n    text: str = ""',
    ),
    "inserted field of an error": ("    limit:", "    code: int = 0\n    limit:"),
    "inserted member of a text enum": ("    FAST =", "    USUAL = 'usual'\n    FAST ="),
}
HARMLESS = {
    "appended parameter": ("cents: int = 0)", "cents: int = 0, fee: int = 0)"),
    "appended field": ('None" = None\n', 'None" = None\n    street: str = ""\n'),
    "appended member": ('"fast"\n', '"fast"\n    INSTANT = "instant"\n'),
    "renamed class": ("Payee", "Recipient"),
    "renamed enum": ("Speed", "Pace"),
    "renamed stream": ("rows", "numbers"),
}


@pytest.fixture
def version(project, monkeypatch):
    """A function that returns a version of the service, in a module of its own."""
    monkeypatch.chdir(project.root)

    def load(name, *changes, lock=None):
        source = BANK
        for old, new in changes:
            assert old in source
            source = source.replace(old, new)
        project.module(f"{name}.py", textwrap.dedent(source), head="")
        if lock is not None:
            if lock:
                (project.root / f"{name}_proto_lock.py").write_text(lock)
            write(generate_proto(name, Path(f"protos_{name}")))
        return project.loaded(name)

    return load


async def transfer(way, caller, callee):
    speed = getattr(caller, "Speed", None) or caller.Pace
    async with connected(way, callee.Bank()) as client:
        stub = client.stub(caller.Bank)
        texts = [
            await stub.transfer({"a": {"name": "ada"}}, speed.FAST, caller.Level.HIGH, 500) for _ in range(2)
        ]
        assert await stub.load(numbers()) == 3
    assert [receipt.text for receipt in texts] == ["ada fast HIGH 500"] * 2


async def numbers():
    yield 1
    yield 2


def lock_of(version):
    """Follow the advice of the error, and return the lock file of the older version."""
    return Path(version("released", lock="").__file__.replace(".py", "_proto_lock.py")).read_text()


@BOTH
@pytest.mark.parametrize("move", MOVES)
async def test_a_moved_field_is_refused_in_both_directions(version, way, move):
    old, new = version("old"), version("new", MOVES[move])
    for caller, callee in [(old, new), (new, old)]:
        with refused(MOVED):
            await transfer(way, caller, callee)


async def test_a_moved_field_of_a_renamed_class_is_refused(version):
    new = version("new", MOVES["inserted field of a model in a map"], HARMLESS["renamed class"])
    with refused("Recipient.city"):
        await transfer("grpc", version("old"), new)


@BOTH
@pytest.mark.parametrize("change", HARMLESS)
async def test_a_change_that_moves_nothing_works_in_both_directions(version, way, change):
    old, new = version("old"), version("new", HARMLESS[change])
    await transfer(way, old, new)
    await transfer(way, new, old)


@BOTH
async def test_a_lock_file_from_the_older_version_makes_the_calls_work(version, way):
    changes = [MOVES[move] for move in MOVES if "inserted" in move and "parameter" not in move]
    old, new = version("old"), version("new", *changes, lock=lock_of(version))
    await transfer(way, old, new)
    await transfer(way, new, old)


@BOTH
async def test_a_parameter_that_is_renamed_in_the_lock_file_works(version, way):
    lock = lock_of(version).replace("cents", "amount")
    old, new = version("old"), version("new", ("cents", "amount"), lock=lock)
    await transfer(way, old, new)
    await transfer(way, new, old)


@BOTH
async def test_a_lock_file_does_not_hide_a_removed_parameter_or_a_moved_member(version, way):
    lock = lock_of(version)
    old = version("old", lock=lock)
    with refused("has no parameter 'cents'"):
        await transfer(way, old, version("replaced", ("cents", "fee"), lock=lock))
    inserted = version("inserted", ("    HIGH =", "    USUAL = enum.auto()\n    HIGH ="), lock=lock)
    with refused("the enum member level.HIGH"):
        await transfer(way, old, inserted)


async def test_a_large_message_has_a_small_header_that_still_covers_the_outer_fields(version):
    wide = ('None" = None\n', 'None" = None\n' + "".join(f"    extra_{n}: int = 0\n" for n in range(600)))
    old = version("old", wide)
    assert len(versions._description(proto_method(rpcfw.spec_of(old.Bank).methods["transfer"]))) < 2048
    await transfer("grpc proxy", old, old)
    with refused("Payee.extra_200"):
        await transfer(
            "grpc proxy",
            old,
            version("new", wide, ("    extra_200:", "    inserted: int = 0\n    extra_200:")),
        )


WIDE = ('None" = None\n', 'None" = None\n' + "".join(f"    extra_{n}: int = 0\n" for n in range(400)))
LATE_MOVES = {
    "in the type that is cut off": (
        "    extra_350: int = 0\n    extra_351: int = 0\n",
        "    extra_351: int = 0\n    extra_350: int = 0\n",
    ),
    "in a later type": ("    first: int = 0\n    second: int = 0", "    second: int = 0\n    first: int = 0"),
}
DEEP = [
    WIDE,
    ("    extra_399: int = 0", "    extra_399: Pair | None = None"),
    (
        "class Payee(",
        "class Pair(pydantic.BaseModel):\n    first: int = 0\n    second: int = 0\n\nclass Payee(",
    ),
]


@pytest.mark.parametrize("move", LATE_MOVES)
async def test_a_field_that_moves_after_the_listed_ones_needs_a_lock_file(version, move):
    old, new = version("old", *DEEP), version("new", *DEEP, LATE_MOVES[move])
    lock = Path(version("released", *DEEP, lock="").__file__.replace(".py", "_proto_lock.py")).read_text()
    locked = version("locked", *DEEP, LATE_MOVES[move], lock=lock)
    for caller, callee in [(old, new), (new, old)]:
        with refused(MOVED):
            await transfer("grpc", caller, callee)
    await transfer("grpc", old, locked)
    await transfer("grpc", locked, old)


@pytest.mark.parametrize("change", ["appended parameter", "appended member", "renamed class", "renamed enum"])
async def test_a_harmless_change_among_the_listed_fields_of_a_large_message_works(version, change):
    old, new = version("old", *DEEP), version("new", *DEEP, HARMLESS[change])
    await transfer("grpc", old, new)
    await transfer("grpc", new, old)


def test_equal_versions_agree_wherever_the_numbering_is_cut_off(version, monkeypatch):
    codec = proto_method(rpcfw.spec_of(version("old").Bank).methods["transfer"])
    for limit in range(150):
        monkeypatch.setattr(versions, "_MAX_PART_CHARS", limit)
        header = f"each/{versions._description.__wrapped__(codec)}/"
        assert versions.verdict_on(codec, header).error is None


SCALED = ("rows: AsyncIterator[int])", "rows: AsyncIterator[int], scale: int | None = None)")
OPTIONAL_ROWS = ("AsyncIterator[int]", "AsyncIterator[int | None]")


async def test_a_message_without_an_item_fails_the_stream(version, monkeypatch):
    old, new = version("old", SCALED), version("new", SCALED, OPTIONAL_ROWS)
    await assert_load_is_refused("grpc", old, new, "the type of LoadRequest.rows")
    monkeypatch.setattr(versions.VersionCheck, "applies_to", lambda spec: False)  # as for other clients
    for caller, callee in [(old, new), (new, old)]:
        async with connected("grpc", callee.Bank()) as client:
            with pytest.raises(RpcError, match="message after the first has no item in 'rows'") as caught:
                await client.stub(caller.Bank).load(numbers())
        assert caught.value.code is Code.INVALID_ARGUMENT


async def assert_load_is_refused(way, caller, callee, text):
    async with connected(way, callee.Bank()) as client:
        for _ in range(2):  # the second call knows the server's answer
            with refused(text):
                await client.stub(caller.Bank).load(numbers())


@BOTH
async def test_a_stream_whose_item_has_a_new_number_is_refused(version, way):
    lock = lock_of(version)
    old, new = version("old", lock=lock), version("new", SCALED, OPTIONAL_ROWS, lock=lock)
    await assert_load_is_refused(way, old, new, "has no parameter 'rows'")


@BOTH
async def test_the_first_parameter_beside_a_stream_needs_a_new_server(version, way):
    lock = lock_of(version)
    old, new = version("old", lock=lock), version("new", SCALED, lock=lock)
    await assert_load_is_refused(way, new, old, "no parameters besides the stream 'rows'")
    await transfer(way, old, new)
    await transfer(way, new, new)


async def test_a_cluster_sends_such_a_stream_to_a_new_server(version):
    lock = lock_of(version)
    old, new = version("old", lock=lock), version("new", SCALED, lock=lock)
    async with connected("grpc", old.Bank(), new.Bank()) as client:
        stub = client.stub(new.Bank)
        results = []
        for _ in range(6):
            with contextlib.suppress(RpcError):  # the first refused stream may not be repeatable
                results.append(await stub.load(numbers()))
    assert results in ([3] * 5, [3] * 6)


@pytest.mark.parametrize(("way", "expected"), [("grpc", 2), ("grpc proxy", 3)])
async def test_only_the_first_call_has_the_header_on_a_direct_connection(version, monkeypatch, way, expected):
    headers = []
    verdict_on = versions.verdict_on
    monkeypatch.setattr(
        protocol.versions, "verdict_on", lambda *given: headers.append(1) or verdict_on(*given)
    )
    old = version("old")
    await transfer(way, old, old)  # it makes three calls of two methods
    assert len(headers) == expected


async def test_methods_with_equal_answers_are_settled_separately_and_errors_stay_errors(monkeypatch):
    @rpcfw.service("tests.Twins")
    class Twins:
        async def first(self, number: int) -> int:
            return number

        async def second(self, number: int) -> int:
            return number

        async def fail(self, number: int) -> int:
            raise RpcError(Code.NOT_FOUND, "missing")

    headers = []
    verdict_on = versions.verdict_on
    monkeypatch.setattr(
        protocol.versions, "verdict_on", lambda *given: headers.append(1) or verdict_on(*given)
    )
    async with connected("grpc", Twins()) as client:
        stub = client.stub(Twins)
        for method in stub.first, stub.second:
            assert await asyncio.gather(method(1), method(2)) == [1, 2]
        headers.clear()
        assert [await stub.first(3), await stub.second(4)] == [3, 4]
        assert not headers
        errors = await asyncio.gather(stub.fail(1), stub.fail(2), return_exceptions=True)
    assert [error.code for error in errors] == [Code.NOT_FOUND] * 2


async def test_neither_side_sees_the_check_as_metadata():
    @rpcfw.service("tests.Mirror")
    class Mirror:
        async def names(self) -> list[str]:
            return [*rpcfw.current_call().metadata]

    reply = {}
    async with connected("grpc", Mirror()) as client:
        stub = rpcfw.with_options(
            client.stub(Mirror), metadata={versions.HEADER: "forwarded"}, reply_metadata=reply
        )
        assert versions.HEADER not in await stub.names()
    assert versions.TRAILER not in reply


@pytest.mark.parametrize(
    "header", ["", "once/{}/a:x//", "once/{}//a:b/", "once/{}///a", "once/{}///" + "a:1," * 3000]
)
def test_an_invalid_header_is_rejected(version, header):
    codec = proto_method(rpcfw.spec_of(version("old").Bank).methods["transfer"])
    with pytest.raises(RpcError, match="invalid rpcfw-interface header") as caught:
        versions.verdict_on(codec, header.format(versions.digest(codec.path)))
    assert caught.value.code is Code.INVALID_ARGUMENT


def test_the_header_of_another_method_is_ignored(version):
    codec = proto_method(rpcfw.spec_of(version("old").Bank).methods["transfer"])
    assert versions.verdict_on(codec, "each/AAAA///other:9") == versions.Verdict()
