"""Implements `rpcfw check`, which compares two versions of an interface and reports breaking changes.

This module loads the schemas and formats the report. The comparison is in
`rpcfw._core.interface.versions.compatibility`.

These declarations are compared as constraints:

- Numbers: bounds, `multiple_of`, `allow_inf_nan`, `max_digits` and `decimal_places`.
- Text and collections: lengths, `pattern` and its flags, `ascii_only` and `coerce_numbers_to_str`.
- Dates and times: bounds, a required or forbidden timezone, and types such as `PastDate`.
- Formats: `UrlConstraints`, and types such as `HttpUrl`, `EmailStr`, `UUID4`, `IPv4Address` and `FilePath`.
- Any type: `Strict`, `Predicate` and `SkipValidation`.
- A model's configuration: `strict`, `str_min_length`, `str_max_length`, `allow_inf_nan` and `extra="allow"`.

A `Ref` is compared by service name. If a schema file does not record that name, class names are compared instead.
"""

import contextlib
import dataclasses
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import rpcfw._core.interface
from rpcfw._core.interface import Schema
from rpcfw._core.interface.versions.compatibility import compare_all, is_numbered
from rpcfw._core.interface.versions.schema_file import SchemaFileError, read_document
from rpcfw._core.interface.versions.sides import SERVED, Sides, sides_of
from rpcfw_codegen.dump import Sources, as_json
from rpcfw_codegen.errors import CodegenError
from rpcfw_codegen.methods import method_changes
from rpcfw_codegen.proto.compatibility import protobuf_changes
from rpcfw_codegen.routes import route_changes
from rpcfw_codegen.stored import stored_changes


@dataclasses.dataclass(frozen=True, slots=True)
class Finding:
    """A single change to a service.

    Attributes:
        service: The service name, or empty for a change to a stored type.
        method: The changed method, or empty for a change to the service or a message type.
        path: The changed element, such as ``shop.Orders.place.coupon`` or the message field ``Order.price``.
        kind: The kind of change, such as "parameter added".
        breaking: Whether the change makes existing calls fail between the two versions, or stored data unreadable.
        message: A description of the change, its effect and how to fix it.
        warning: Whether some data may be lost or rejected, such as a value that exists only in the new version.
    """

    service: str
    method: str
    path: str
    kind: str
    breaking: bool
    message: str
    warning: bool = False

    @property
    def level(self) -> str:
        """The severity: "BREAKING", "warning" or "safe"."""
        if self.breaking:
            return "BREAKING"
        return "warning" if self.warning else "safe"


@dataclasses.dataclass(frozen=True, slots=True)
class CompatibilityReport:
    """The result of comparing two versions of an interface. Breaking changes are listed first, then warnings."""

    old: str
    new: str
    services: int
    findings: tuple[Finding, ...]
    notes: tuple[str, ...] = ()
    """The parts of the contract that could not be compared, and why."""
    shared: tuple[str, ...] = ()
    """The services whose interface was not compared, because both versions import it from the same file."""

    @property
    def breaking(self) -> tuple[Finding, ...]:
        return tuple(finding for finding in self.findings if finding.breaking)

    @property
    def warnings(self) -> tuple[Finding, ...]:
        return tuple(finding for finding in self.findings if finding.warning)

    @property
    def safe(self) -> tuple[Finding, ...]:
        return tuple(finding for finding in self.findings if not (finding.breaking or finding.warning))

    def text(self) -> str:
        """Format the report with one line per change, followed by a summary."""
        return "".join(f"{line}\n" for line in self.lines())

    def lines(self) -> list[str]:
        """Return the lines of the report, without line breaks."""
        width = max((len(finding.kind) for finding in self.findings), default=0)
        changes = [
            f"{finding.level:8}  {finding.kind:{width}}  {finding.message}" for finding in self.findings
        ]
        return [*changes, self.summary()]

    def summary(self) -> str:
        """Return a sentence with the number of changes at each severity."""
        compared = f"from {self.old} to {self.new}, {_counted(self.services, 'service')}"
        if self.shared:
            compared += f"; not compared: the shared interface of {', '.join(self.shared)}"
        elif not self.findings:
            return f"no change {compared}"
        warnings = f", {_counted(len(self.warnings), 'warning')}" if self.warnings else ""
        return f"{len(self.breaking)} breaking{warnings} and {_counted(len(self.safe), 'safe change')} {compared}"

    def document(self) -> dict[str, Any]:
        """Return the report as JSON-compatible data."""
        return {
            "old": self.old,
            "new": self.new,
            "services": self.services,
            "breaking": len(self.breaking),
            "warnings": len(self.warnings),
            "safe": len(self.safe),
            "changes": [dataclasses.asdict(finding) for finding in self.findings],
            **({"notes": [*self.notes]} if self.notes else {}),
        }


def check(old: str, new: str, *, directory: Path | None = None) -> CompatibilityReport:
    """Compare two versions of interfaces and return a report of the changes.

    The versions are loaded in separate processes, so they can use the same module names.

    Args:
        old: The old version: a module or package name, a path, a directory of modules, or a ``*.json`` schema file.
        new: The new version, in any of the same forms.
        directory: The base directory for module names and relative paths. Defaults to the current directory.

    Raises:
        CodegenError: If either version cannot be loaded.
    """
    directory = directory or Path.cwd()
    old_document, old_sources = load(old, directory)
    new_document, new_sources = load(new, directory)
    old_schemas, new_schemas = old_document["services"], new_document["services"]
    before, after = ({s["service"]: s for s in schemas} for schemas in (old_schemas, new_schemas))
    sides: dict[str, Sides] = {}
    with contextlib.suppress(LookupError, TypeError, AttributeError):  # an invalid schema is reported below
        sides = sides_of([*old_schemas, *new_schemas])
    findings: list[Finding] = []
    for service in dict.fromkeys([*before, *after]):
        was, now = ([schemas[service]] if service in schemas else [] for schemas in (before, after))
        try:
            changes = compare_all(was, now, sides.get(service, SERVED))
            changes += protobuf_changes(before.get(service), after.get(service))
            changes += method_changes(before.get(service, {}), after.get(service, {}))
            changes += route_changes(service, before, after)
        except (LookupError, TypeError, AttributeError) as error:
            raise CodegenError(
                f"the schema of {service} in {old} or {new} is invalid ({error!r}); generate it with "
                "`rpcfw gen MODULE --schema`"
            ) from error
        for change in changes:
            inside = change.path.removeprefix(f"{service}.") if change.path.startswith(f"{service}.") else ""
            method = inside.partition(".")[0]
            findings.append(
                Finding(
                    service,
                    method,
                    change.path,
                    change.kind,
                    change.breaking,
                    change.message,
                    change.warning,
                )
            )
    old_stored, new_stored = old_document.get("stored"), new_document.get("stored")
    try:
        changes = stored_changes(old_stored or {}, new_stored or {})
    except (LookupError, ValueError) as error:
        raise CodegenError(
            f"the stored types in {old} or {new} are invalid ({error!r}); generate the file with "
            "`rpcfw gen MODULE --schema`"
        ) from error
    findings += [Finding("", "", **dataclasses.asdict(change)) for change in changes]
    findings.sort(key=lambda finding: (not finding.breaking, not finding.warning))
    files = _shared_files(old_sources, new_sources)
    interfaces = old_sources["interfaces"].items() & new_sources["interfaces"].items()
    shared = sorted(name for name, file in interfaces if file in files)
    notes = [
        f"both versions import {file}, so changes to it are not detected; to compare it, save each version "
        "with `rpcfw gen MODULE --schema` in its own environment"
        for file in sorted(files)
    ]
    for name in sorted(before.keys() & after):
        notes += [*_gaps(old, before[name], after[name]), *_gaps(new, after[name], before[name])]
    if bool(old_stored) != bool(new_stored):
        notes.append(
            f"{new if old_stored else old} has no stored types, so they are not compared; if that version stores any, "
            "save its whole package with `rpcfw gen PACKAGE --schema` of this release"
        )
    return CompatibilityReport(
        old, new, len(before | after), tuple(findings), tuple(dict.fromkeys(notes)), tuple(shared)
    )


def _shared_files(old: Sources, new: Sources) -> set[str]:
    """Return the contract's files that both versions use, except those that the user specified for both."""
    smaller, larger = sorted([{*old["target"]}, {*new["target"]}], key=len)
    # If one target is a part of the other, the user is comparing a package with itself.
    specified = larger if smaller <= larger else smaller & larger
    return ({*old["types"]} & {*new["types"]}) - specified


def _gaps(side: str, schema: Schema, other: Schema) -> Iterator[str]:
    """Describe the parts of a service's contract that one side does not record."""
    name = schema["service"]
    classes = schema.get("implementations")  # only present if none was found, or several that disagree
    if not schema.get("full_contract"):
        yield f"{side} lacks routes, JSON names, error codes, roles and steps; regenerate it to compare them"
    if not schema.get("detailed"):
        yield (
            f"{side} lacks the names of enum members, constraints such as max_digits and strict, validators, guards, "
            "MCP tools, oneofs and json_name; regenerate it from the same source with this release to compare them"
        )
    # A missing implementation only matters if that of the other side adds declarations to the interface.
    if classes or (classes is not None and other.get("declared")):
        found = f"several implementations ({', '.join(classes)})" if classes else "no implementation"
        yield f"{side} has {found} of {name}, so only the interface is compared; specify the served class's module"
    if unread := ", ".join(schema.get("unread", ())):
        yield f"{side}: implementations in {unread} are not compared; define them in a module that can be imported"
    for cls in schema.get("skipped", ()):
        yield f"{cls} is not compared; if you serve it, check a module that defines it and no other implementation"
    if is_numbered(other) and not is_numbered(schema):
        yield f"{side} has no protobuf lock file, so field numbers are not compared; create one for that version"
    if is_numbered(schema) and "protobuf" not in schema:
        yield f"{side} lacks protobuf field numbers; create it with `rpcfw gen --schema` to compare them"


def schemas_of(side: str, directory: Path | None = None) -> list[Schema]:
    """Return the schemas of the services in a module, package, directory or schema file, sorted by name.

    Raises:
        CodegenError: If the target cannot be loaded.
    """
    schemas: list[Schema] = load(side, directory or Path.cwd())[0]["services"]
    return schemas


def load(side: str, directory: Path) -> tuple[Schema, Sources]:
    """Return the contents of a version's schema file, and the files that declare them. Raises CodegenError."""
    if side.lower().endswith(".json"):
        return _from_file(side, directory), Sources(target=[], interfaces={}, types=[])
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(_import_path())}
    command = [sys.executable, "-P", "-m", "rpcfw_codegen.dump_process", side]
    done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, check=False)
    if done.returncode != 0:
        stderr = done.stderr.decode(errors="backslashreplace").strip()
        raise CodegenError(f"{side}: loading failed with exit code {done.returncode}:\n{stderr}")
    document = json.loads(done.stdout)
    if "error" in document:
        raise CodegenError(f"{side}: {document['error']}")
    sources = document.pop("sources")
    return document, sources


def schema_document(side: str, directory: Path | None = None) -> str:
    """Return the schemas of the services and stored types in a module or package as a JSON string.

    Save the result to a file to use it with `check` later.

    Raises:
        CodegenError: If the target cannot be loaded.
    """
    return as_json(load(side, directory or Path.cwd())[0])


def _import_path() -> list[str]:
    """Return the subprocess's import path: the locations of rpcfw and this package, followed by PYTHONPATH."""
    # `depth` is the number of package folders between a module's file and its import root.
    own = [
        str(Path(str(module.__file__)).parents[depth])
        for module, depth in ((rpcfw._core.interface, 3), (sys.modules[__name__], 1))
    ]
    return list(dict.fromkeys([*own, *filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))]))


def _from_file(side: str, directory: Path) -> Schema:
    try:
        return read_document((directory / side).read_bytes())
    except OSError as error:
        raise CodegenError(f"{side}: {error.strerror}; check the path of the schema file") from None
    except SchemaFileError as error:
        raise CodegenError(f"{side}: {error}") from None


def _counted(count: int, noun: str) -> str:
    return f"{count} {noun}{'' if count == 1 else 's'}"
