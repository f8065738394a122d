"""A replicated service loads `service1`: a snapshot with field lists and private attributes, and a later log entry.

`service2` has the same state, and also the origins of its private attributes.
`service3` adds the origins of their defaults.
`service4` was written without the attribute `vouchers`, after the issuer of a voucher had moved.
`service5` has layouts: a snapshot of `Users`, an entry that only has their checksum, and an entry that contains them.

Never regenerate these files. Add a folder for each new format.
"""

import enum
from pathlib import Path
from unittest import mock

import pydantic
import pytest

import rpcfw
from rpcfw.raft.services import arguments
from rpcfw.raft.services.state_machine import ServiceMachine

SAMPLES = Path(__file__).parent / "service1"


class Owner(pydantic.BaseModel):
    name: str = ""


class Voucher(pydantic.BaseModel):
    limit: int = 1
    _uses: int = 0
    _shops: set[str]
    _last_owner: Owner | None = None
    _issuer: Owner | None = None


@rpcfw.raft.replicated
@rpcfw.service
class Vouchers:
    issuers: list[Owner]
    vouchers: list[Voucher]

    async def add(self, voucher: Voucher) -> None:
        self.vouchers.append(voucher)


def test_private_attributes_and_notes_about_fields_are_read() -> None:
    machine = ServiceMachine(Vouchers)
    machine.load((SAMPLES / "snapshot").read_bytes())
    entry = (SAMPLES / "entry").read_bytes()
    with mock.patch.object(arguments, "check_fields") as search:
        machine.apply(entry)
    search.assert_not_called()  # the entry's note shows that the fields are the same
    used, added = machine.instance.vouchers
    assert (used._uses, used._shops, used._last_owner) == (2, {"north"}, Owner(name="Ada"))
    assert used._issuer is machine.instance.issuers[0]
    assert added.limit == 5
    assert machine.attributes.needs_snapshot  # to store the origins of the private attributes


def test_the_origins_of_private_attributes_are_read() -> None:
    machine = ServiceMachine(Vouchers)
    machine.load((SAMPLES.with_name("service2") / "snapshot").read_bytes())
    [used] = machine.instance.vouchers
    assert (used._uses, used._shops, used._last_owner) == (2, {"north"}, Owner(name="Ada"))
    assert machine.attributes.origins["vouchers:_uses"].since == 1_800_000_000
    assert machine.attributes.needs_snapshot  # to store the origins of the defaults


def test_the_origins_of_private_defaults_are_read() -> None:
    machine = ServiceMachine(Vouchers)
    machine.load((SAMPLES.with_name("service3") / "snapshot").read_bytes())
    [used] = machine.instance.vouchers
    assert (used._uses, used._shops, used._last_owner) == (2, {"north"}, Owner(name="Ada"))
    assert machine.attributes.origins["vouchers:_uses="].since == 1_800_000_001
    assert machine.attributes.needs_snapshot  # to store the layouts


def test_the_places_of_objects_that_a_removed_attribute_shares_are_read() -> None:
    machine = ServiceMachine(Vouchers)
    machine.load((SAMPLES.with_name("service4") / "snapshot").read_bytes())
    moved, deleted = machine.instance.vouchers
    assert moved._issuer is machine.instance.issuers[1]
    assert deleted._issuer == Owner(name="Bob")


def users(roles: str, *, has_level: bool = True) -> ServiceMachine:
    Role = enum.Enum("Role", roles)

    class User(pydantic.BaseModel):
        role: Role
        if has_level:
            level: int = 1

    @rpcfw.raft.replicated
    @rpcfw.service
    class Users:
        users: list[User]

        async def add(self, user: User) -> None:
            self.users.append(user)

    return ServiceMachine(Users)


def test_layouts_are_read() -> None:
    folder = SAMPLES.with_name("service5")
    snapshot = (folder / "snapshot").read_bytes()
    same = users("OWNER READER")
    same.load(snapshot)
    same.load(same.save())  # the sample's layouts lack `structure`
    assert not same.attributes.needs_snapshot
    changed = users("OWNER VIEWER ADMIN", has_level=False)
    changed.load(snapshot)
    changed.apply((folder / "short-entry").read_bytes())
    assert [each.role.name for each in changed.instance.users] == ["VIEWER", "VIEWER"]
    moved = users("OWNER ADMIN READER")
    with pytest.raises(ValueError, match="READER was stored as number 2"):
        moved.load(snapshot)
    with pytest.raises(ValueError, match="READER was stored as number 2"):
        moved.apply((folder / "entry").read_bytes())
