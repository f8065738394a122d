"""`rpcfw gen` and `rpcfw check`: run the code generator and print its results as text or JSON."""

import os
from pathlib import Path

from rpcfw._cli.output import Exit, put, put_text, say, to_json
from rpcfw_codegen import (
    GeneratedFile,
    check,
    generate,
    generate_from_proto,
    generate_openapi,
    generate_proto,
    stale,
    write,
)
from rpcfw_codegen.discover import require_source
from rpcfw_codegen.versions import load


def check_targets(targets: list[str]) -> None:
    """Raise CodegenError if a target is a schema file or the address of a server."""
    for target in targets:
        require_source(target, Path.cwd())


def files_of(target: str, output: Path, *, language: str, width: int) -> list[GeneratedFile]:
    """Generate client stubs and server base classes, an OpenAPI document or .proto files, without writing them."""
    if language == "python":
        return generate(target, output, width=width)
    if language == "proto":
        return generate_proto(target, output)
    from rpcfw.http import openapi

    return generate_openapi(target, output, openapi)


def files_from_proto(sources: list[str], output: Path, includes: list[Path]) -> list[GeneratedFile]:
    """Generate interfaces from .proto files without writing them, and print any warnings."""
    files, warnings = generate_from_proto([Path(source) for source in sources], output, includes)
    for warning in warnings:
        say(f"warning: {warning}")
    return files


def write_files(files: list[GeneratedFile], *, as_json: bool) -> None:
    """Write generated files to disk, and print which files changed."""
    changed = write(files)
    if as_json:
        put(
            to_json({"files": [str(file.path) for file in files], "changed": [str(path) for path in changed]})
        )
        return
    for path in changed:
        put(f"{'wrote' if path.exists() else 'removed'} {_shown(path)}")
    if not changed:
        put(f"{_shown(files[0].path.parent)} is up to date")


def check_files(files: list[GeneratedFile], *, as_json: bool) -> None:
    """Check that the generated files are up to date. Exits with `Exit.DIFFERS` if any file is out of date."""
    found = stale(files)
    if as_json:
        put(to_json([{"path": str(file.path), "reason": file.reason, "diff": file.diff} for file in found]))
    elif not found:
        put(f"{_shown(files[0].path.parent)} is up to date")
    else:
        for file in found:
            put(f"{_shown(file.path)}: {file.reason}", *file.diff.rstrip().splitlines())
        say(f"to fix it: {found[0].command}")
    if found:
        raise SystemExit(Exit.DIFFERS)


def print_schema(target: str) -> None:
    """Print the schemas of the target's interfaces. `rpcfw check` accepts this output instead of source code."""
    document, _ = load(target, Path.cwd())
    put_text(to_json(document, indent=2))


def check_versions(old: str, new: str, *, as_json: bool) -> None:
    """Print the changes between two interface versions. Exits with `Exit.DIFFERS` if there is a breaking change."""
    report = check(old, new)
    if as_json:
        put(to_json(report.document()))
    else:
        put(*report.lines())
        for note in report.notes:
            say(f"note: {note}")
    if report.breaking:
        raise SystemExit(Exit.DIFFERS)


def _shown(path: Path) -> str:
    relative = os.path.relpath(path)
    return str(path) if relative.startswith("..") else relative
