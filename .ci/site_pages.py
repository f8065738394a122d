"""MkDocs hooks that add the generated pages to the site.

The site gets one page per public module listed in docs/reference/api.md, and the README files of the examples. Links
are written to work in the repository, so those that leave docs/ are adjusted here.
"""

from __future__ import annotations

import posixpath
import re
from pathlib import Path
from typing import Any

from mkdocs.structure.files import File, Files

ROOT = Path(__file__).resolve().parents[1]
API_PAGE = "reference/api.md"
LINK = re.compile(r"\[([^\]]*)\]\(([^)#\s:]+)(#[^)\s]*)?\)")
MODULE_ROW = re.compile(r"(?m)^\| `(rpcfw[\w.]*)` \|([^|]*)\|")


def public_names() -> dict[str, list[str]]:
    """Return the public names of each module."""
    names: dict[str, list[str]] = {}
    for module, cell in MODULE_ROW.findall((ROOT / "docs" / API_PAGE).read_text(encoding="utf-8")):
        names.setdefault(module, []).extend(re.findall(r"`(\w+)`", cell))
    return names


def on_config(config: Any) -> None:
    """Add the modules to the navigation."""
    (reference,) = [section["Reference"] for section in config.nav if "Reference" in section]
    reference[-1]["Modules"] = [{module: f"reference/modules/{module}.md"} for module in public_names()]


def on_files(files: Files, config: Any) -> Files:
    """Add the pages of the modules and of the examples."""
    modules = public_names()
    for module, names in modules.items():
        entries = [f"::: {module}.{name}" for name in names if f"{module}.{name}" not in modules]
        # A search should list the guides before the API.
        content = "\n\n".join([f"---\nsearch:\n  boost: 0.1\n---\n# {module}", *entries])
        files.append(File.generated(config, f"reference/modules/{module}.md", content=content))
    for readme in sorted(ROOT.glob("examples/**/README.md")):
        files.append(File.generated(config, readme.relative_to(ROOT).as_posix(), abs_src_path=str(readme)))
    return files


def on_page_markdown(markdown: str, page: Any, config: Any, files: Files) -> str:
    """Convert links between files of the repository to links within the site."""
    folder = posixpath.dirname(page.file.src_uri)
    source_folder = folder if page.file.src_uri.startswith("examples/") else posixpath.join("docs", folder)

    def convert(link: re.Match[str]) -> str:
        path = posixpath.normpath(posixpath.join(source_folder, link[2]))
        target = path.removeprefix("docs/")
        if files.get_file_from_path(target) is not None:
            return f"[{link[1]}]({posixpath.relpath(target, folder or '.')}{link[3] or ''})"
        # A broken link stays, so that the build fails.
        return f"{link[1]} (`{path}`)" if (ROOT / path).exists() else link[0]

    markdown = LINK.sub(convert, markdown)
    if page.file.src_uri == API_PAGE:
        markdown = MODULE_ROW.sub(r"| [`\1`](modules/\1.md) |\2|", markdown)
    return markdown
