"""The lessons agree with the manual. `.ci/lessons.sh` runs them."""

import ast
import re

import pytest

from tests.docs.pages import ROOT, blocks_of

LESSONS = ROOT / "examples/lessons"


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
