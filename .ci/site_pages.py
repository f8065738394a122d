"""MkDocs hooks that add the generated pages to the site.

The site gets one page per public module listed in docs/reference/api.md, the changelog, the README files of the
examples and the benchmarks, and a page for each lesson and each other source file of the examples that the manual links
to. Links are written to work in the repository, so those that leave docs/ are adjusted here.
"""

import posixpath
import re
from collections.abc import Container
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from mkdocs.structure.files import Files

ROOT = Path(__file__).resolve().parents[1]
API_PAGE = "reference/api.md"
CHANGELOG_PAGE = "CHANGELOG.md"
EXAMPLES_PAGE = "examples/README.md"
README_FOLDERS = ("examples/", "benchmarks/")
"""The folders outside docs/ whose README files are pages of the site."""
LINK = re.compile(r"\[([^\]]*)\]\(([^)#\s:]+)(#[^)\s]*)?\)")
MODULE_ROW = re.compile(r"(?m)^\| `(rpcfw[\w.]*)` \|([^|]*)\|")
LESSON_ROW = re.compile(r"(?m)^\| ([^|]+) \| `python (examples/lessons/\w+\.py)` \|")


def public_names() -> dict[str, list[str]]:
    """Return the public names of each module."""
    names: dict[str, list[str]] = {}
    for module, cell in MODULE_ROW.findall((ROOT / "docs" / API_PAGE).read_text(encoding="utf-8")):
        names.setdefault(module, []).extend(re.findall(r"`(\w+)`", cell))
    return names


def lesson_titles() -> dict[str, str]:
    """Return the title of each lesson by its path, in the order of examples/README.md."""
    rows = LESSON_ROW.findall((ROOT / EXAMPLES_PAGE).read_text(encoding="utf-8"))
    return {path: title for title, path in rows}


def readme_files() -> list[Path]:
    """Return the README files that are pages of the site."""
    return sorted(path for folder in README_FOLDERS for path in (ROOT / folder).rglob("README.md"))


def linked_sources() -> list[str]:
    """Return the Python files of the examples that a page links to."""
    paths: set[str] = set()
    for page in [*ROOT.glob("docs/**/*.md"), *readme_files()]:
        folder = page.parent.relative_to(ROOT).as_posix()
        for link in LINK.finditer(page.read_text(encoding="utf-8")):
            path = posixpath.normpath(posixpath.join(folder, link[2]))
            if path.startswith("examples/") and path.endswith(".py") and (ROOT / path).exists():
                paths.add(path)
    return sorted(paths)


def site_path(path: str) -> str:
    """Return the path on the site for a file of the repository."""
    return re.sub(r"\.py$", ".md", path.removeprefix("docs/"))


def lesson_page(path: str, title: str) -> str:
    """Return a page with the docstring of a lesson as its text, followed by the code."""
    _, explanation, code = (ROOT / path).read_text(encoding="utf-8").split('"""', 2)
    header = f"---\nhide: [navigation, toc]\nsearch:\n  boost: 0.5\n---\n# {title}"
    index = "[All lessons](../README.md#lessons)"
    return f'{header}\n\n{explanation}\n\n````python title="{path}"\n{code.lstrip()}````\n\n{index}\n'


def source_page(path: str) -> str:
    """Return a page that shows a source file. It has no sidebars, so that long lines fit."""
    code = (ROOT / path).read_text(encoding="utf-8")
    header = f"---\nhide: [navigation, toc]\nsearch:\n  exclude: true\n---\n# `{path}`"
    return f"{header}\n\n````python\n{code}````\n"


def convert_links(markdown: str, page: str, site: Container[str]) -> str:
    """Convert links between files of the repository to links between the paths in `site`."""
    folder = posixpath.dirname(page)
    is_outside_docs = page == CHANGELOG_PAGE or page.startswith(README_FOLDERS)
    source_folder = folder if is_outside_docs else posixpath.join("docs", folder)

    def convert(link: re.Match[str]) -> str:
        path = posixpath.normpath(posixpath.join(source_folder, link[2]))
        target = site_path(path)
        if target in site:
            return f"[{link[1]}]({posixpath.relpath(target, folder or '.')}{link[3] or ''})"
        # A broken link stays, so that the build fails.
        return f"{link[1]} (`{path}`)" if (ROOT / path).exists() else link[0]

    return LINK.sub(convert, markdown)


def on_config(config: Any) -> None:
    """Add the lessons and the modules to the navigation."""
    (start,) = [section["Start"] for section in config.nav if "Start" in section]
    start[-1]["Lessons"] = [site_path(path) for path in lesson_titles()]
    (reference,) = [section["Reference"] for section in config.nav if "Reference" in section]
    reference[-1]["Modules"] = [{module: f"reference/modules/{module}.md"} for module in public_names()]


def on_files(files: Files, config: Any) -> Files:
    """Add the pages of the modules, the changelog, the examples and the benchmarks."""
    # The tests load this module without MkDocs.
    from mkdocs.structure.files import File, InclusionLevel

    modules = public_names()
    for module, names in modules.items():
        entries = [f"::: {module}.{name}" for name in names if f"{module}.{name}" not in modules]
        # A search should list the guides before the API.
        content = "\n\n".join([f"---\nsearch:\n  boost: 0.1\n---\n# {module}", *entries])
        files.append(File.generated(config, f"reference/modules/{module}.md", content=content))
    files.append(File.generated(config, CHANGELOG_PAGE, abs_src_path=str(ROOT / CHANGELOG_PAGE)))
    for readme in readme_files():
        files.append(File.generated(config, readme.relative_to(ROOT).as_posix(), abs_src_path=str(readme)))
    titles = lesson_titles()
    for path in linked_sources():
        if path in titles:
            file = File.generated(config, site_path(path), content=lesson_page(path, titles[path]))
        else:
            file = File.generated(config, site_path(path), content=source_page(path))
            file.inclusion = InclusionLevel.NOT_IN_NAV
        files.append(file)
    return files


def on_page_markdown(markdown: str, page: Any, config: Any, files: Files) -> str:
    """Adjust the links of a page that was written for the repository."""
    if page.file.abs_src_path is None:  # generated here; code such as `handlers[name](call)` is not a link
        return markdown
    markdown = convert_links(markdown, page.file.src_uri, files.src_uris)
    if page.file.src_uri == EXAMPLES_PAGE:
        page.meta["hide"] = ["toc"]  # leaves room for the commands in its tables
    if page.file.src_uri == API_PAGE:
        markdown = MODULE_ROW.sub(r"| [`\1`](modules/\1.md) |\2|", markdown)
    return markdown
