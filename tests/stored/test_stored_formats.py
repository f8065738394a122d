"""Data written by earlier versions stays readable.

`format0` comes from the last version without format numbers. The other folders hold later formats, by number.
Never regenerate these files. Add a folder for each new format.
"""

from __future__ import annotations

import copy
import ipaddress
import json
from pathlib import Path
from typing import Any

import pytest

from rpcfw._core.endpoint import Endpoint
from rpcfw._core.interface import Schema, compare_all, service_schema, spec_of
from rpcfw._core.interface.kinds import KINDS
from rpcfw._core.interface.versions.schema_file import FORMAT, SchemaFileError, document_of, read_document
from rpcfw.naming.replicated.machine import RegistryMachine
from rpcfw.registry import Registration
from rpcfw.registry.zeroconf.records import query_ports_in, registration_of, txt_of
from rpcfw.testing import History, check_kv
from rpcfw.testing._checkers.history import HistoryError
from tests.stored.shop import Orders

FORMAT_0 = Path(__file__).parent / "format0"
TODAY = service_schema(spec_of(Orders))
ENDPOINT = "tcp://10.0.0.1:7000?weight=50&zone=a&note=B%C3%BCcher"
SERVER = Registration("shop.Orders", Endpoint.parse(ENDPOINT), "2.1", "0123456789abcdef", 1700000000.5)


def written(document: Any) -> bytes:
    return json.dumps(document).encode()


# ------------------------------------------------------------------------------------------- schema files


def test_a_schema_file_without_a_format_is_read_and_equals_the_same_interface_of_today() -> None:
    released = read_document((FORMAT_0 / "schema.json").read_bytes())["services"]
    assert "format" not in json.loads((FORMAT_0 / "schema.json").read_bytes())
    assert compare_all(released, [TODAY]) == []
    assert compare_all([TODAY], released) == []


def test_a_schema_file_declares_its_format_and_can_be_read_back() -> None:
    document = document_of([TODAY])
    assert document["format"] == FORMAT == 1
    assert compare_all(read_document(written(document))["services"], [TODAY]) == []


def test_fields_missing_from_a_schema_file_get_their_defaults() -> None:
    get = {"kind": "unary", "parameters": [], "result": {"kind": "int"}}
    (schema,) = read_document(written({"service": "shop.Stock", "methods": {"get": get}}))["services"]
    assert (schema["version"], schema["doc"], schema["definitions"]) == ("1.0", "", {})
    said = {"name": "get", "doc": "", "raises": (), "timeout_s": None, "idempotent": False, "oneway": False}
    assert schema["methods"]["get"] == {**said, **get}
    assert compare_all([schema], [schema]) == []


def with_a_new_call() -> Schema:
    schema = copy.deepcopy(document_of([TODAY]))
    schema["services"][0]["methods"]["get"]["kind"] = "broadcast"
    return schema


def with_a_new_kind() -> Schema:
    schema = copy.deepcopy(document_of([TODAY]))
    schema["services"][0]["methods"]["get"]["result"] = {"kind": "array", "items": {"kind": "matrix"}}
    return schema


@pytest.mark.parametrize(
    ("document", "unknown"),
    [
        ({"format": 2, "services": []}, "format version 2, but the latest supported version is 1"),
        (with_a_new_call(), "shop.Orders.get has the unsupported call kind 'broadcast'"),
        (with_a_new_kind(), "shop.Orders.get uses the unsupported type 'matrix'"),
    ],
)
def test_a_schema_file_of_a_newer_version_is_rejected(document: Schema, unknown: str) -> None:
    with pytest.raises(
        SchemaFileError, match=r"^the file was written by a newer version of rpcfw \(.*\); upgrade rpcfw$"
    ) as caught:
        read_document(written(document))
    assert unknown in str(caught.value)


@pytest.mark.parametrize("version", ["next", "1", None])
def test_the_format_of_a_schema_file_must_be_an_integer(version: str | None) -> None:
    with pytest.raises(SchemaFileError, match=f"must be an integer, got {version!r}"):
        read_document(written({"format": version, "services": []}))


def test_the_stored_interface_has_a_type_of_each_kind() -> None:
    text = json.dumps(TODAY)
    missing = {kind for kind in KINDS if f'"kind": "{kind}"' not in text}
    assert missing <= {"date", "time"}


# ---------------------------------------------------------------------------------------------- histories


def test_a_history_without_a_format_is_loaded_checked_and_saved_with_one(tmp_path: Path) -> None:
    history = History.load(FORMAT_0 / "history.jsonl")
    assert [operation.status for operation in history] == [
        *("ok", "ok", "ok", "fail", "unknown", "ok", "unknown")
    ]
    assert history.operations[3].result == "nicht da: „Bücher“"
    assert check_kv(history)
    history.save(tmp_path / "again.jsonl")
    assert History.load(tmp_path / "again.jsonl").operations == history.operations
    old, new = ((folder / name).read_text() for folder, name in
                ((FORMAT_0, "history.jsonl"), (tmp_path, "again.jsonl")))  # fmt: skip
    assert new == old.replace("}\n", ', "format": 1}\n')


def test_a_history_of_a_newer_version_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "history.jsonl"
    path.write_text((FORMAT_0 / "history.jsonl").read_text() + '{"format": 2, "who": "c1"}\n')
    with pytest.raises(
        HistoryError, match=r"line 8: this history was written by a newer version of rpcfw \(format version 2"
    ):
        History.load(path)


# ------------------------------------------------------------------------------------------- registrations


def test_a_registration_is_read_the_same_with_or_without_a_format() -> None:
    data = (FORMAT_0 / "registration.json").read_bytes()
    assert Registration.from_json(data) == SERVER
    assert json.loads(SERVER.to_json()) == {**json.loads(data), "format": 1}
    assert Registration.from_json(SERVER.to_json()) == SERVER


def test_a_registration_of_a_newer_version_is_rejected() -> None:
    with pytest.raises(ValueError, match=r"written by a newer version of rpcfw \(format version 2,"):
        Registration.from_json(written({"service": "shop.Orders", "endpoint": "tcp://x:1", "format": 2}))


def test_the_multicast_announcement_format_is_unchanged() -> None:
    txt = (FORMAT_0 / "registration.txt").read_bytes()
    assert txt_of(SERVER, "lab") == txt
    assert registration_of(txt, ipaddress.ip_address("10.0.0.1"), 7000, "lab") == SERVER
    with pytest.raises(
        ValueError,
        match=r"TXT record version '2' \(expected '1'\); the record was written by a newer version of rpcfw",
    ):
        registration_of(
            txt.replace(b"txtvers=1", b"txtvers=2"), ipaddress.ip_address("10.0.0.1"), 7000, "lab"
        )


def test_the_query_port_is_an_optional_entry_of_a_multicast_announcement() -> None:
    without = (FORMAT_0 / "registration.txt").read_bytes()
    txt = without + b"\x0fqueryport=40000"
    assert txt_of(SERVER, "lab", 40000) == txt
    assert registration_of(txt, ipaddress.ip_address("10.0.0.1"), 7000, "lab") == SERVER
    assert (query_ports_in(without), query_ports_in(txt)) == ({5353}, {5353, 40000})


def test_a_schema_file_without_services_is_rejected():
    with pytest.raises(SchemaFileError, match="the file contains no services"):
        read_document(b"[]")


# --------------------------------------------------------------------------------- a replicated registry


@pytest.mark.parametrize("file", ["commands.txt", "snapshot.txt"])
def test_stored_state_of_a_replicated_registry_is_read(file: str) -> None:
    machine = RegistryMachine()
    for line in (Path(__file__).parent / "registry1" / file).read_text().split():
        (machine.load if file == "snapshot.txt" else machine.apply)(bytes.fromhex(line))
    table = machine.table
    shown = [(listed.address, listed.put_at) for listed in table.listed("shop.Orders")]
    assert shown == [("tcp://127.0.0.1:7001", 1.0), ("tcp://127.0.0.1:7002", 2.0)]
    assert table.services() == ["shop.Orders", "shop.Stock"]
    assert (table.holder("till"), table.holder("printer")) == (("lease-b", 1), None)
    assert [refusal.what for refusal in table.taken_from("lease-a", 1) or []] == ["till"]
    assert (machine.count, machine.clock, table.lease_s) == (7, 4.0, 10.0)
