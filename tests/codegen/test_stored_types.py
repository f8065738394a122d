"""`rpcfw check` reports the changes to stored types that would stop stored data from loading."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from rpcfw_codegen import CodegenError, CompatibilityReport, check, schema_document
from rpcfw_codegen.dump import as_json, document_in
from tests.codegen.conftest import Project

pytestmark = pytest.mark.scenarios

TYPES = """
import attrs, msgspec, pydantic
from rpcfw import raft, transactions as tx

Role = enum.Enum("Role", "READER ADMIN")

class Transfer(NamedTuple):
    payer: str = ""
    payee: str = ""

@dataclasses.dataclass
class Address:
    street: str = ""

@dataclasses.dataclass
class Account:
    role: Role
    last: Transfer | None = None
    homes: dict[str, list[Address]] = dataclasses.field(default_factory=dict)
    note: str = ""
"""
BANK = """
@raft.replicated
@rpcfw.service("Bank")
class Bank:
    total: int
    accounts: dict[str, Account]
    async def clear(self) -> None: pass
"""
USES = {
    "Bank.accounts": BANK,
    "Bank.add.account": """
@raft.replicated
@rpcfw.service("Bank")
class Bank:
    async def add(self, account: Account) -> None: pass
""",
    "Bank.take.account": """
@rpcfw.service("Bank")
class Bank(Protocol):
    @tx.step()
    async def take(self, account: Account) -> None: ...
""",
    "Bank.take.return": """
@rpcfw.service("Bank")
class Bank(Protocol):
    @tx.reservation()
    async def take(self) -> Account: ...
""",
    "topic opened": 'OPENED = tx.Topic("opened", Account)',
}
PLAIN = """
@rpcfw.service("Bank")
class Bank(Protocol):
    async def get(self) -> Order: ...
"""
NOTE = '    note: str = ""\n'
MOVED = ("READER ADMIN", "GUEST READER ADMIN")


def save(project: Project, name: str, source: str) -> str:
    """Save the schema of a module without a subprocess, and return its path."""
    project.module(f"{name}.py", source)
    project.forget()
    document, _ = document_in(name, project.root)
    path = project.root / f"{name}.json"
    path.write_text(as_json(document))
    return str(path)


def edited(project: Project, source: str, *edits: tuple[str, str]) -> CompatibilityReport:
    changed = source
    for old, new in edits:
        assert old in changed
        changed = changed.replace(old, new)
    return check(save(project, "before", source), save(project, "after", changed))


def stored(report: CompatibilityReport) -> list[str]:
    return [each.message for each in report.breaking if each.kind.startswith("stored ")]


@pytest.mark.parametrize("place", USES)
@pytest.mark.parametrize(
    ("edit", "path", "text"),
    [
        (MOVED, "Role", "Role.READER was stored as number 1"),
        (('payer: str = ""\n    payee', 'payee: str = ""\n    payer'), "Transfer", "Transfer.payer was"),
        (('    payee: str = ""\n', ""), "Transfer.payee", "; keep it"),
        ((NOTE, ""), "Account.note", "__former_fields__ = ('note',)"),
        (("street", "road"), "Address.street", "__former_fields__ = ('street',)"),
        (('street: str = ""', "pass"), "Address.street", "__former_fields__ = ('street',)"),
    ],
    ids=["enum", "position", "last position", "removal", "nested rename", "only field"],
)
def test_a_change_that_stops_the_load_is_breaking(
    project: Project, place: str, edit: tuple[str, str], path: str, text: str
) -> None:
    (message,) = stored(edited(project, TYPES + USES[place], edit))
    assert message.startswith(f"{path} (used by {place}): ")
    assert text in message


@pytest.mark.parametrize("place", ["Bank.accounts", "topic opened"])
@pytest.mark.parametrize(
    "edits",
    [
        [("READER ADMIN", "READER ADMIN GUEST")],
        [("READER ADMIN", "VIEWER ADMIN")],
        [('"READER ADMIN"', '{"GUEST": 3, "READER": 1, "ADMIN": 2}')],
        [("payee", "receiver")],
        [('    payee: str = ""\n', '    payee: str = ""\n    cents: int = 0\n')],
        [(NOTE, NOTE + "    limit: int = 0\n")],
        [(NOTE, '    note: str = "none"\n')],
        [(NOTE, '    __former_fields__ = ("note",)\n')],
        [(NOTE, '    __former_fields__ = ("note")\n')],
        [("Account", "Customer"), ("Address", "Place"), ("Role", "Rank")],
        [("list[Address]", "pydantic.RootModel[list[Address]]")],
        [
            (
                "homes: dict[str, list[Address]]",
                '__former_fields__ = ("homes",)\n    phones: dict[str, Phone]',
            ),
            ("class Address:\n    street", "class Phone:\n    number"),
        ],
    ],
    ids=str,
)
def test_a_change_that_still_loads_is_not_reported(
    project: Project, place: str, edits: list[tuple[str, str]]
) -> None:
    report = edited(project, TYPES + USES[place], *edits)
    assert (report.findings, report.notes) == ((), ())


def test_renaming_the_classes_hides_no_change(project: Project) -> None:
    renames = [("Account", "Customer"), ("Address", "Place"), ("Role", "Rank")]
    report = edited(project, TYPES + BANK, *renames, MOVED, (NOTE, ""), ("street", "road"))
    assert sorted(each.path for each in report.breaking) == ["Customer.note", "Place.street", "Role"]


def test_each_class_is_reported_once_with_all_of_its_places(project: Project) -> None:
    swapped = ('payer: str = ""\n    payee', 'payee: str = ""\n    payer')
    report = edited(project, TYPES + BANK + USES["topic opened"], MOVED, swapped)
    assert [each.partition(":")[0] for each in stored(report)] == [
        "Role (used by Bank.accounts, topic opened)",
        "Transfer (used by Bank.accounts, topic opened)",
    ]


def test_the_advice_keeps_the_former_fields_that_are_listed(project: Project) -> None:
    (message,) = stored(edited(project, TYPES + BANK, (NOTE, '    __former_fields__ = ("memo",)\n')))
    assert "__former_fields__ = ('memo', 'note')" in message


def test_a_named_tuple_cannot_drop_a_field(project: Project) -> None:
    listed = ('payee: str = ""', '__former_fields__ = ("payee",)')
    (message,) = stored(edited(project, TYPES + BANK, listed))
    assert "__former_fields__" not in message


def test_a_moved_number_names_the_way_out_and_no_namesake(project: Project) -> None:
    namesake = """
class Old:
    Role = enum.Enum("Role", "ADMIN READER")
@dataclasses.dataclass
class Holder:
    old: Old.Role
    new: Annotated[Role, "annotated"]
    account: Account
"""
    (message,) = stored(edited(project, TYPES + namesake + BANK.replace("Account", "Holder"), MOVED))
    assert message.endswith(
        "Restore the numbers {'READER': 1, 'ADMIN': 2}, and add members or fields at the end"
    )


def test_the_variable_of_an_operator_hides_no_removal(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RPCFW_FORMER_FIELDS", "Account.note")
    assert stored(edited(project, TYPES + BANK, (NOTE, "")))


@pytest.mark.parametrize(
    ("replacement", "paths"),
    [
        ("sum: int", ["Bank.total"]),
        ('sum: int\n    __former_fields__ = ("total",)', []),
        ("", []),
        ("total: int\n    count: int", []),
    ],
    ids=["renamed", "listed", "removed", "added"],
)
def test_an_attribute_of_the_service_is_only_lost_if_another_replaces_it(
    project: Project, replacement: str, paths: list[str]
) -> None:
    report = edited(project, TYPES + BANK, ("total: int", replacement))
    assert [each.path for each in report.breaking] == [each.path for each in report.findings] == paths


PRIVATE = """
class User(pydantic.BaseModel):
    name: str = ""
    _account: Account | None = None
"""


@pytest.mark.parametrize("edit", [MOVED, (NOTE, "")], ids=["enum", "field"])
def test_private_attributes_only_count_in_replicated_state(project: Project, edit: tuple[str, str]) -> None:
    source = TYPES + PRIVATE + BANK.replace("Account", "User") + 'JOINED = tx.Topic("joined", User)'
    (message,) = stored(edited(project, source, edit))
    assert " (used by Bank.accounts): " in message


def test_a_private_attribute_needs_no_usable_annotation(project: Project) -> None:
    private = """
@dataclasses.dataclass
class Cache:
    client: OnlyForTypeCheckers
class User(pydantic.BaseModel):
    _cache: Cache | None = None
    _role = Role.READER
"""
    assert len(stored(edited(project, TYPES + private + BANK.replace("Account", "User"), MOVED))) == 1


@pytest.mark.parametrize(
    ("replacement", "levels"), [("_own: Account | None = None", ["warning"]), ("", [])], ids=["new", "none"]
)
def test_a_private_attribute_that_another_may_replace_is_a_warning(
    project: Project, replacement: str, levels: list[str]
) -> None:
    source = TYPES + PRIVATE + BANK.replace("Account", "User")
    report = edited(project, source, ("_account: Account | None = None", replacement))
    assert [each.level for each in report.findings] == levels


@pytest.mark.parametrize(
    "classes",
    [
        "@attrs.define\nclass Holder:\n    account: Account",
        "class Holder(TypedDict):\n    account: Account",
        "class Holder(msgspec.Struct, array_like=True):\n    parts: list[Holder]\n    account: Account",
        "class Page[T](pydantic.BaseModel):\n    items: list[T]\nHolder = Page[Account]",
        "class A(msgspec.Struct, tag=True):\n    a: Account\nclass B(msgspec.Struct, tag=True): ...\nHolder = B | A",
        "class Old:\n    @dataclasses.dataclass\n    class Account:\n        id: int\n"
        "class Holder(TypedDict):\n    old: Old.Account\n    new: Account",
        "class Holder: ...\nrpcfw.register_type(Holder, Account, encode=vars, decode=vars)",
    ],
    ids=["attrs", "TypedDict", "recursive", "generic", "union", "namesake", "registered"],
)
def test_classes_are_found_inside_others(project: Project, classes: str) -> None:
    source = TYPES + classes + BANK.replace("Account", "Holder")
    report = edited(project, source, MOVED, (NOTE, ""))
    assert [each.path for each in report.findings] == ["Role", "Account.note"]


@pytest.mark.parametrize(
    "topic",
    [
        'TOPICS = {Account: tx.Topic("opened", Account)}',
        'TOPICS = [tx.Topic("opened", Account)]',
        'class Topics:\n    OPENED = tx.Topic("opened", Account)',
        'A, B = tx.Topic("opened", Account), tx.Topic("opened", Order)',
    ],
)
def test_topics_are_found_in_collections_and_classes(project: Project, topic: str) -> None:
    assert len(stored(edited(project, TYPES + topic, MOVED, (NOTE, "")))) == 2


@pytest.mark.parametrize(
    "source",
    [
        PLAIN.replace("Order", "Account"),
        USES["Bank.take.account"].replace("tx.step", "tx.inbox"),
        USES["Bank.take.return"].replace("-> Account", "-> int"),
    ],
    ids=["method", "inbox", "step without classes"],
)
def test_types_that_are_only_sent_are_not_stored(project: Project, source: str) -> None:
    save(project, "app", TYPES + source)
    assert json.loads((project.root / "app.json").read_text()).keys() == {"format", "services"}


def test_the_arguments_of_a_read_are_not_stored(project: Project) -> None:
    read = USES["Bank.add.account"].replace("    async", "    @raft.reads\n    async")
    assert not stored(edited(project, TYPES + read, MOVED, (NOTE, "")))


def test_a_file_without_stored_types_gets_a_note(project: Project) -> None:
    new = save(project, "app", TYPES + BANK)
    document = json.loads((project.root / new).read_text())
    del document["stored"]
    old = project.root / "earlier.json"
    old.write_text(json.dumps(document))
    for report in (check(str(old), new), check(new, str(old))):
        assert report.findings == ()
        (note,) = report.notes
        assert note.startswith(f"{old} has no stored types")


@pytest.mark.parametrize("damaged", [[1], {"places": {"Bank.accounts": ["Gone"]}, "classes": {}}])
def test_damaged_stored_types_are_an_error(project: Project, damaged: object) -> None:
    new = save(project, "app", TYPES + BANK)
    old = project.root / "damaged.json"
    old.write_text(json.dumps(json.loads((project.root / new).read_text()) | {"stored": damaged}))
    with pytest.raises(CodegenError, match=r"the stored types in .*damaged\.json or .* are invalid"):
        check(str(old), new)


@pytest.mark.slow
def test_the_commands_report_a_removal_until_the_class_follows_their_advice(project: Project) -> None:
    def run(*arguments: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-B", "-m", "rpcfw", *arguments]
        return subprocess.run(command, cwd=project.root, capture_output=True, text=True, check=False)

    source = TYPES + USES["topic opened"]
    project.module("events.py", source)
    (project.root / "released.json").write_text(run("gen", "events", "--schema").stdout)
    project.module("events.py", source.replace(NOTE, ""))
    done = run("check", "released.json", "events", "--json")
    (change,) = json.loads(done.stdout)["changes"]
    assert (done.returncode, change["path"], change["breaking"]) == (5, "Account.note", True)
    advice = change["message"].split("`")[1]
    project.module("events.py", source.replace(NOTE, f"    {advice}\n"))
    assert run("check", "released.json", "events").returncode == 0


@pytest.mark.slow
def test_stored_types_that_both_versions_import_get_a_note(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    shared = project.module("installed/models.py", TYPES)
    monkeypatch.setenv("PYTHONPATH", str(shared.parent))
    for side in ("old", "new"):
        project.module(f"{side}/app.py", "from models import *" + BANK)
    (note,) = check("old", "new", directory=project.root).notes
    assert str(shared) in note


@pytest.mark.slow
def test_a_plain_module_loads_neither_raft_nor_transactions(project: Project) -> None:
    at_exit = """
import atexit, pathlib, sys
atexit.register(lambda: pathlib.Path("modules.txt").write_text(" ".join(sys.modules)))
"""
    project.module("app.py", PLAIN + at_exit)
    schema_document("app", project.root)
    modules = (project.root / "modules.txt").read_text().split()
    assert {"rpcfw.raft", "rpcfw.transactions", "sqlalchemy"}.isdisjoint(modules)
