"""Protobuf lock files that earlier versions wrote. Never regenerate these samples; add new ones."""

from __future__ import annotations

from pathlib import Path

import pytest

import rpcfw
from rpcfw._protocols.protobuf.descriptors import describe
from rpcfw._protocols.protobuf.lock import Lock
from tests.stored.lock2.depot import Depot

LOCK_2 = Path(__file__).parent / "lock2/depot_proto_lock.py"


def parameters_of(method: str):
    descriptor, _ = describe(rpcfw.spec_of(Depot).methods[method])
    return descriptor.input_type.fields_by_name


@pytest.mark.parametrize(
    ("method", "fields", "first_status"),
    [("sell", {"count": 1, "price": 2}, "OPEN"), ("stock", {"price": 1, "count": 2}, "DONE")],
)
def test_format_2_separates_classes_with_the_same_name(
    method: str, fields: dict[str, int], first_status: str
) -> None:
    parameters = parameters_of(method)
    assert {field.name: field.number for field in parameters["item"].message_type.fields} == fields
    assert parameters["status"].enum_type.values_by_number[1].name.endswith(first_status)


def test_format_2_separates_union_members_with_the_same_name() -> None:
    members = parameters_of("report")["event"].message_type.fields
    assert {member.message_type.fields[0].name: member.number for member in members} == {
        "sold": 1,
        "stocked": 2,
    }


def test_a_lock_of_a_newer_version_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / LOCK_2.name
    path.write_text(LOCK_2.read_text().replace('"format": 2', '"format": 3'))
    with pytest.raises(rpcfw.InterfaceError, match="format 3 requires a newer version of rpcfw"):
        Lock(path)
