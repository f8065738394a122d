"""Comparing two interface versions: loading, isolation and the report format."""

from __future__ import annotations

import json

import pytest

from rpcfw_codegen import CodegenError, check, schema_document, schemas_of
from rpcfw_codegen.dump import as_json, document_in
from tests.codegen.conftest import Project

OLD = """
print("modules may print")

@rpcfw.service("shop.Orders")
class Orders(Protocol):
    async def get(self, order_id: int) -> Order: ...
    async def drop(self, order_id: int) -> None: ...
"""
NEW = """
@rpcfw.service("shop.Orders")
class Orders(Protocol):
    async def get(self, order_id: int, note: str = "") -> Order: ...

@rpcfw.service("shop.Bills")
class Bills(Protocol):
    async def pay(self) -> None: ...
"""


@pytest.fixture
def versions(project: Project) -> Project:
    project.module("old/contract.py", OLD)
    project.module("new/contract.py", NEW)
    return project


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new"), [("old", "new"), ("old/contract.py", "new/contract.py"), ("old/", "new/")]
)
def test_two_versions_of_one_module_do_not_mix(versions: Project, old: str, new: str) -> None:
    report = check(old, new, directory=versions.root)
    assert [(finding.kind, finding.path) for finding in report.breaking] == [
        ("method removed", "shop.Orders.drop")
    ]
    assert [(f.kind, f.service, f.method, f.path) for f in report.safe] == [
        ("parameter added", "shop.Orders", "get", "shop.Orders.get.note"),
        ("service added", "shop.Bills", "", "shop.Bills"),
    ]


@pytest.mark.slow
def test_a_version_with_itself_has_no_change(versions: Project) -> None:
    report = check("old", "old/contract.py", directory=versions.root)
    assert report.findings == ()
    assert report.text() == "no change from old to old/contract.py, 1 service\n"


@pytest.mark.slow
def test_the_text_has_a_line_for_each_change_in_columns_and_a_sum(versions: Project) -> None:
    first, second, third, total = check("old", "new", directory=versions.root).text().splitlines()
    assert first.startswith("BREAKING  method removed   shop.Orders.drop: the method was removed")
    assert second.startswith("safe      parameter added  shop.Orders.get.note: parameter 'note' was added")
    assert third.startswith("safe      service added    shop.Bills: ")
    assert total == "1 breaking and 2 safe changes from old to new, 2 services"


@pytest.mark.slow
def test_warnings_are_listed_between_breaking_and_safe_changes(versions: Project) -> None:
    versions.module(
        "old/contract.py", OLD.replace("order_id: int) -> None", "order_id: int, by: str = '') -> None")
    )
    versions.module(
        "new/contract.py",
        OLD.replace("async def get", "async def find").replace(
            "order_id: int) -> None", "order_id: int, user: str = '') -> None"
        ),
    )
    report = check("old", "new", directory=versions.root)
    assert [line.split()[0] for line in report.text().splitlines()[:-1]] == [
        "BREAKING",
        "warning",
        "warning",
        "safe",
    ]
    assert "Renamed to 'user'? Then calls that set it fail" in report.warnings[0].message
    assert report.summary() == "1 breaking, 2 warnings and 1 safe change from old to new, 1 service"
    document = report.document()
    assert (document["breaking"], document["warnings"], document["safe"]) == (1, 2, 1)
    assert [change["warning"] for change in document["changes"]] == [False, True, True, False]


@pytest.mark.slow
def test_the_document_is_json_with_every_finding(versions: Project) -> None:
    document = json.loads(json.dumps(check("old", "new", directory=versions.root).document()))
    assert (document["breaking"], document["safe"], document["services"]) == (1, 2, 2)
    assert document["changes"][0]["method"] == "drop"
    assert document["changes"][0]["breaking"] is True


@pytest.mark.slow
def test_a_schema_file_is_equivalent_to_its_source_code(versions: Project) -> None:
    (versions.root / "old.json").write_text(schema_document("old", versions.root))
    assert check("old.json", "old", directory=versions.root).findings == ()
    one = schemas_of("old", versions.root)[0]
    (versions.root / "one.json").write_text(json.dumps(one))
    (versions.root / "list.json").write_text(json.dumps([one]))
    assert check("one.json", "list.json", directory=versions.root).findings == ()


@pytest.mark.slow
def test_a_change_inside_a_message_names_the_message(versions: Project) -> None:
    head_and_order = (versions.root / "old/contract.py").read_text()
    versions.module("new/contract.py", head_and_order.replace("    id: int", "    id: str"), head="")
    (finding,) = check("old", "new", directory=versions.root).findings
    assert (finding.service, finding.method, finding.path) == ("shop.Orders", "", "Order.id")
    assert finding.breaking


@pytest.mark.slow
def test_a_folder_is_read_without_its_tests_and_broken_scripts(versions: Project) -> None:
    versions.module("old/setup.py", "raise SystemExit('ran')")
    versions.module("old/test_orders.py", "raise SystemExit('ran')")
    versions.module("old/script.py", "import nothing_of_this_name")
    versions.package("old/tests")
    versions.module("old/tests/contract.py", NEW)
    assert [schema["service"] for schema in schemas_of("old", versions.root)] == ["shop.Orders"]


@pytest.mark.slow
def test_a_package_is_compared_with_its_next_version(project: Project) -> None:
    for version, text in (("v1.0", OLD), ("v2.0", NEW)):
        project.package(f"{version}/shop")
        project.module(f"{version}/shop/contract.py", text)
    for old, new in (("v1.0/shop", "v2.0/shop"), ("v1.0", "v2.0")):
        assert len(check(old, new, directory=project.root).breaking) == 1


@pytest.mark.slow
def test_a_dotted_name_is_imported_from_the_folder(versions: Project) -> None:
    versions.package("shop")
    versions.module("shop/contract.py", OLD)
    assert check("shop.contract", "old", directory=versions.root).findings == ()
    assert check("shop", "old", directory=versions.root).findings == ()


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("side", "message"),
    [
        ("nowhere", "^nowhere: no module named 'nowhere'"),
        ("nowhere.json", "^nowhere.json: No such file"),
        ("broken.json", "^broken.json: the file is not JSON"),
        ("other.json", "^other.json: the file is valid JSON, but not a service schema"),
        ("empty", "^empty: empty declares no interface"),
        ("twice", "^twice: twice: a.Orders and b.Orders both declare the service 'shop.Orders'"),
        ("wrong", r"^wrong: Bad\.get, parameter 'x': missing type annotation"),
        ("exits.py", "^exits.py: loading failed with exit code 7"),
    ],
)
@pytest.mark.slow
def test_a_side_that_cannot_be_read_is_named_with_the_reason(
    versions: Project, side: str, message: str
) -> None:
    (versions.root / "broken.json").write_text("{")
    (versions.root / "other.json").write_text('{"some": "thing"}')
    versions.module("empty/contract.py", "x = 1")
    versions.module("twice/a.py", OLD)
    versions.module("twice/b.py", OLD)
    versions.module(
        "wrong/contract.py", "@rpcfw.service\nclass Bad(Protocol):\n    async def get(self, x) -> int: ..."
    )
    versions.module("exits.py", "import os\nos._exit(7)")
    with pytest.raises(CodegenError, match=message):
        check("old", side, directory=versions.root)


@pytest.mark.slow
def test_a_contract_that_both_versions_import_is_not_called_unchanged(
    versions: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(versions.root / "new"))
    versions.module("server/app.py", "from contract import Orders\nclass Stored(Orders): ...")
    report = check("server", "new", directory=versions.root)
    assert report.summary().endswith("; not compared: the shared interface of shop.Orders")
    report = check("server", "server/app.py", directory=versions.root)
    assert "no change" not in report.text()
    (note,) = report.notes
    assert str(versions.root / "new" / "contract.py") in note
    assert versions.root.name not in schema_document("server", versions.root)


@pytest.mark.slow
def test_messages_that_both_versions_import_get_a_note(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    shared = project.module("installed/messages.py", "")
    monkeypatch.setenv("PYTHONPATH", str(shared.parent))
    for side in ("old", "new"):
        project.module(f"{side}/contract.py", "from messages import Order" + OLD)
    (note,) = check("old", "new", directory=project.root).notes
    assert str(shared) in note


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "kind"),
    [("int) -> Order", "int, by: str) -> Order", "parameter added"), ("drop", "cancel", "method removed")],
)
def test_a_package_with_stale_stubs_is_compared(project: Project, old: str, new: str, kind: str) -> None:
    project.package("shop")
    project.module("shop/contract.py", OLD)
    project.write("shop", "shop/stubs")
    project.module("shop/client.py", "from shop.stubs import OrdersStub")
    released = saved(project, "shop", "old.json")
    project.module("shop/contract.py", OLD.replace(old, new))
    assert [each.kind for each in check(released, "shop", directory=project.root).breaking] == [kind]


def saved(project: Project, target: str, name: str) -> str:
    """Save a schema without a subprocess, and return its path."""
    project.forget()
    (project.root / name).write_text(as_json(document_in(target, project.root)[0]))
    return str(project.root / name)


def saved_versions(project: Project, old: str, new: str) -> tuple[str, str]:
    project.module("before.py", old)
    project.module("after.py", new)
    return saved(project, "before", "old.json"), saved(project, "after", "new.json")


REFERENCES = """
@rpcfw.service("shop.Shop")
class Shop(Protocol):
    async def open(self) -> list[rpcfw.Ref["Cart"] | None]: ...
    async def watch(self, listener: rpcfw.Ref["Listener"]) -> None: ...
    async def swap(self, token: rpcfw.Ref["Token"]) -> rpcfw.Ref["Token"]: ...

@rpcfw.service("shop.cart")
class Cart(Protocol):
    async def add(self) -> None: ...

@rpcfw.service
class Listener(Protocol):
    async def notify(self, job: rpcfw.Ref["Job"]) -> None: ...

@rpcfw.service
class Job(Protocol):
    async def stop(self) -> None: ...

@rpcfw.service
class Token(Protocol):
    async def spend(self) -> None: ...
"""


def test_a_reference_to_another_service_is_breaking(project: Project) -> None:
    report = check(*saved_versions(project, REFERENCES, REFERENCES.replace("shop.cart", "shop.v2.cart")))
    (finding,) = (each for each in report.breaking if each.kind == "reference changed")
    assert "shop.cart and now refers to shop.v2.cart" in finding.message


def test_the_class_name_of_a_reference_only_counts_if_a_schema_lacks_the_service(project: Project) -> None:
    old, new = saved_versions(project, REFERENCES, REFERENCES.replace("Cart", "Basket"))
    assert not check(old, new).findings
    earlier = project.root / "earlier.json"
    earlier.write_text((project.root / old).read_text().replace("reference_service", "unknown"))
    assert not check(str(earlier), old).findings
    assert [each.kind for each in check(str(earlier), new).breaking] == ["reference changed"]


@pytest.mark.parametrize(
    ("method", "callers", "owners"),
    [
        ("open", "clients", "servers"),
        ("add", "clients", "servers"),
        ("notify", "servers", "clients"),
        ("stop", "clients", "servers"),
        ("spend", "clients or servers", "clients or servers"),
    ],
)
def test_a_change_names_the_side_that_implements_the_service(
    project: Project, method: str, callers: str, owners: str
) -> None:
    removed, added = check(*saved_versions(project, REFERENCES, REFERENCES.replace(method, "other"))).findings
    assert f"old {callers} that call it" in removed.message
    assert f"old {owners} answer UNIMPLEMENTED" in added.message


@pytest.mark.slow
def test_a_module_loads_if_warnings_are_errors(versions: Project, monkeypatch) -> None:
    monkeypatch.setenv("PYTHONWARNINGS", "error::RuntimeWarning")
    assert [each["service"] for each in schemas_of("old/contract.py", versions.root)] == ["shop.Orders"]


@pytest.mark.slow
def test_a_module_finds_the_env_file_in_its_folder(project: Project) -> None:
    project.module(
        "shop/contract.py", "import dotenv, os\ndotenv.load_dotenv()\nos.environ['SHOP_DATABASE']\n" + OLD
    )
    (project.root / "shop/.env").write_text("SHOP_DATABASE=sqlite://\n")
    assert [each["service"] for each in schemas_of("shop/contract.py", project.root)] == ["shop.Orders"]
