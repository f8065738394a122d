"""A replicated service loads `service1`: a snapshot with field lists and private attributes, and a later log entry.

`service2` has the same state, and also the origins of its private attributes.
`service3` adds the origins of their defaults.
`service4` was written without the attribute `vouchers`, after the issuer of a voucher had moved.

Never regenerate these files. Add a folder for each new format.
"""

from pathlib import Path

import pydantic

import rpcfw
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
    machine.apply(entry)
    used, added = machine.instance.vouchers
    assert (used._uses, used._shops, used._last_owner) == (2, {"north"}, Owner(name="Ada"))
    assert used._issuer is machine.instance.issuers[0]
    assert added.limit == 5
    assert machine.fields_notes["add"].encode() in entry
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
    assert not machine.attributes.needs_snapshot


def test_the_places_of_objects_that_a_removed_attribute_shares_are_read() -> None:
    machine = ServiceMachine(Vouchers)
    machine.load((SAMPLES.with_name("service4") / "snapshot").read_bytes())
    moved, deleted = machine.instance.vouchers
    assert moved._issuer is machine.instance.issuers[1]
    assert deleted._issuer == Owner(name="Bob")
