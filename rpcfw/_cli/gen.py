"""`rpcfw gen` and `rpcfw check`: run the code generator and print its results as text or JSON."""

import os
from collections.abc import Iterable, Iterator
from pathlib import Path

from rpcfw._cli.output import CommandError, Exit, put, put_text, say, to_json
from rpcfw._cli.project_table import ProjectTable, missing_key, missing_output, read_table
from rpcfw_codegen import (
    CompatibilityReport,
    GeneratedFile,
    StaleFile,
    check,
    generate,
    generate_from_proto,
    generate_openapi,
    generate_proto,
    stale,
    write,
)
from rpcfw_codegen.discover import require_source
from rpcfw_codegen.proto.lock_files import is_lock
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


def write_files(outputs: Iterable[list[GeneratedFile]], *, as_json: bool) -> None:
    """Write the files of each output to disk, and print which files changed."""
    document: dict[str, list[str]] = {"files": [], "changed": []}
    for files in outputs:
        changed = write(files)
        if as_json:
            document["files"] += [str(file.path) for file in files]
            document["changed"] += [str(path) for path in changed]
        elif changed:
            put(*(f"{'wrote' if path.exists() else 'removed'} {_shown(path)}" for path in changed))
        else:
            put(f"{_shown(files[0].path.parent)} is up to date")
    if as_json:
        put(to_json(document))


def check_files(outputs: Iterable[list[GeneratedFile]], *, command: str, as_json: bool) -> None:
    """Check that the generated files are up to date. Exits with `Exit.DIFFERS` and suggests `command` otherwise."""
    found = _stale_files(outputs, command, is_quiet=as_json)
    if as_json:
        put(to_json(_as_data(found)))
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
        _print_report(report)
    if report.breaking:
        raise SystemExit(Exit.DIFFERS)


def generate_project(*, is_check: bool, as_json: bool) -> None:
    """Write or check every output of `[tool.rpcfw]`."""
    table = read_table()
    if not table.outputs:
        raise missing_output()
    if is_check:
        check_files(_outputs(table), command="rpcfw gen", as_json=as_json)
    else:
        write_files(_outputs(table), as_json=as_json)


def save_released_schema() -> None:
    """Write the contract's schema to the file `released` of `[tool.rpcfw]`."""
    table = read_table()
    if table.released is None:
        raise missing_key("released")
    check_targets([table.contract])
    document, _ = load(table.contract, Path.cwd())
    path = Path(table.released)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"{to_json(document, indent=2)}\n", encoding="utf-8", newline="\n")
    say(f"wrote {table.released}")  # on stdout, this would corrupt the file in `--schema > released.json`


def check_project(*, as_json: bool) -> None:
    """Report the stale outputs of `[tool.rpcfw]` and the changes since its release. Exits with `Exit.DIFFERS`."""
    table = read_table()
    if not table.outputs and table.released is None:
        raise missing_output()
    if table.released and not Path(table.released).exists():
        raise CommandError(
            f"{table.released} does not exist; create it with `rpcfw gen --schema`", Exit.USAGE
        )
    check_targets([table.contract])
    found = _stale_files(_outputs(table), "rpcfw gen", is_quiet=as_json)
    report = None
    if table.released and any(is_lock(file.path.name) for file in found):
        say(f"note: the contract cannot be compared with {table.released} until its lock file is up to date")
    elif table.released:
        report = check(table.released, table.contract)
    if as_json:
        put(to_json({"stale": _as_data(found), "compatibility": report.document() if report else None}))
    elif report:
        _print_report(report)
    if found or (report and report.breaking):
        raise SystemExit(Exit.DIFFERS)


def _outputs(table: ProjectTable) -> Iterator[list[GeneratedFile]]:
    """Generate one output at a time, so that the stubs can be written before the next output imports them."""
    for language, folder in table.outputs.items():
        yield files_of(table.contract, Path(folder), language=language, width=table.width)


def _stale_files(outputs: Iterable[list[GeneratedFile]], command: str, *, is_quiet: bool) -> list[StaleFile]:
    """Return the files that are out of date. Unless `is_quiet`, print their diffs and the command to run."""
    found: list[StaleFile] = []
    for files in outputs:
        outdated = stale(files)
        found += outdated
        if is_quiet:
            continue
        for file in outdated:
            put(f"{_shown(file.path)}: {file.reason}", *file.diff.rstrip().splitlines())
        if not outdated:
            put(f"{_shown(files[0].path.parent)} is up to date")
    if found and not is_quiet:
        say(f"to fix it: {command}")
    return found


def _as_data(found: list[StaleFile]) -> list[dict[str, str]]:
    return [{"path": str(file.path), "reason": file.reason, "diff": file.diff} for file in found]


def _print_report(report: CompatibilityReport) -> None:
    put(*report.lines())
    for note in report.notes:
        say(f"note: {note}")


def _shown(path: Path) -> str:
    relative = os.path.relpath(path)
    return str(path) if relative.startswith("..") else relative
