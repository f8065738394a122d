"""Over gRPC, a value never arrives in another field, even without a lock file."""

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
