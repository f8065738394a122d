"""The lessons agree with the manual. `.ci/lessons.sh` runs them."""

import ast
import re
import runpy

import pytest

from tests.docs.pages import ROOT, blocks_of

LESSONS = ROOT / "examples/lessons"
SITE = runpy.run_path(str(ROOT / ".ci/site_pages.py"))


def definitions(source):
    """Return the text of each top-level class and variable, with its decorators and comments."""
    lines = source.splitlines()
    found = {}
    for node in ast.parse(source).body:
        match node:
            case ast.ClassDef(name=name, decorator_list=[first, *_]):
                found[name] = lines[first.lineno - 1 : node.end_lineno]
            case ast.ClassDef(name=name) | ast.Assign(targets=[ast.Name(id=name)]):
                found[name] = lines[node.lineno - 1 : node.end_lineno]
    return found


@pytest.mark.parametrize(
    ("lesson", "page", "names"),
    [
        ("saga.py", "sagas.md", ["Declined", "Stock", "Payments"]),
        ("tcc.py", "tcc.md", ["CHANGE", "Account"]),
        ("outbox.py", "outbox.md", ["Sale", "SOLD", "Reports"]),
        ("raft.py", "replicated-services.md", ["Seats"]),
    ],
)
def test_a_guide_shows_the_code_of_its_lesson(lesson, page, names):
    blocks = [block.text for block in blocks_of(ROOT / "docs/data" / page) if block.language == "python"]
    in_guide = definitions("\n".join(blocks))
    in_lesson = definitions((LESSONS / lesson).read_text(encoding="utf-8"))
    for name in names:
        assert in_guide[name] == in_lesson[name]


def test_the_guides_link_to_every_lesson():
    linked = set()
    for page in [*ROOT.glob("docs/data/*.md"), *ROOT.glob("docs/cluster/*.md")]:
        linked.update(re.findall(r"/examples/lessons/(\w+\.py)\)", page.read_text(encoding="utf-8")))
    assert linked == {path.name for path in LESSONS.glob("*.py")}


def test_the_site_shows_the_explanation_and_all_code_of_every_lesson():
    titles = SITE["lesson_titles"]()
    assert {ROOT / path for path in titles} == set(LESSONS.glob("*.py"))
    for path, title in titles.items():
        _, explanation, code = (ROOT / path).read_text(encoding="utf-8").split('"""', 2)
        prose, block, _ = SITE["lesson_page"](path, title).split("````")
        assert explanation.strip() in prose
        assert block.partition("\n")[2] == code.lstrip()


@pytest.mark.parametrize(
    ("page", "link", "expected"),
    [
        ("data/sagas.md", "[it](../../examples/lessons/saga.py)", "[it](../examples/lessons/saga.md)"),
        ("examples/README.md", "[it](lessons/saga.py)", "[it](lessons/saga.md)"),
        ("examples/README.md", "[it](shop/contract.py)", "[it](shop/contract.md)"),
        ("examples/README.md", "[it](../docs/data/sagas.md#steps)", "[it](../data/sagas.md#steps)"),
        ("examples/README.md", "[it](../Makefile)", "it (`Makefile`)"),
        ("examples/README.md", "[it](lessons/missing.py)", "[it](lessons/missing.py)"),
    ],
)
def test_links_in_the_repository_become_links_on_the_site(page, link, expected):
    site = {"data/sagas.md", *map(SITE["site_path"], SITE["linked_sources"]())}
    assert SITE["convert_links"](link, page, site) == expected
