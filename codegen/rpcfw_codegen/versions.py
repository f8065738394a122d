"""`rpcfw check OLD NEW`: the changes between two versions of interfaces, and which of them break compatibility.

This module reads the schemas of both sides and formats the report. The comparison is in
`rpcfw._core.interface.versions.compatibility`.
"""

from __future__ import annotations

import dataclasses
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import rpcfw._core.interface
from rpcfw._core.interface import Schema
from rpcfw._core.interface.schema_file import SchemaFileError, read_schemas
from rpcfw._core.interface.versions.compatibility import compare_all
from rpcfw_codegen.dump import as_json
from rpcfw_codegen.errors import CodegenError


@dataclasses.dataclass(frozen=True, slots=True)
class Finding:
    """One change of one service.

    Attributes:
        service: the name of the service.
        method: the method that changed; empty if the change is in the service or a message.
        path: what changed: ``shop.Orders.place.coupon``, or ``Order.price`` for a field of a message.
        kind: the kind of change, such as "parameter added".
        breaking: whether messages that are sent today fail between an old and a new side.
        message: the path, what changed, its effect, and how to fix it.
        warning: whether something else is lost or refused, such as a value that only the new side knows.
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
        """BREAKING, warning or safe."""
        return "BREAKING" if self.breaking else "warning" if self.warning else "safe"


@dataclasses.dataclass(frozen=True, slots=True)
class CompatibilityReport:
    """The changes from OLD to NEW: breaking ones first, then warnings."""

    old: str
    new: str
    services: int
    findings: tuple[Finding, ...]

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
        """One line per change, and a summary."""
        return "".join(f"{line}\n" for line in self.lines())

    def lines(self) -> list[str]:
        """The lines of `text`, without line breaks."""
        width = max((len(finding.kind) for finding in self.findings), default=0)
        changes = [
            f"{finding.level:8}  {finding.kind:{width}}  {finding.message}" for finding in self.findings
        ]
        return [*changes, self.summary()]

    def summary(self) -> str:
        """A sentence with the number of changes of each level."""
        compared = f"from {self.old} to {self.new}, {_counted(self.services, 'service')}"
        if not self.findings:
            return f"no change {compared}"
        warnings = f", {_counted(len(self.warnings), 'warning')}" if self.warnings else ""
        return f"{len(self.breaking)} breaking{warnings} and {_counted(len(self.safe), 'safe change')} {compared}"

    def document(self) -> dict[str, Any]:
        """The report as plain data, for JSON."""
        return {
            "old": self.old,
            "new": self.new,
            "services": self.services,
            "breaking": len(self.breaking),
            "warnings": len(self.warnings),
            "safe": len(self.safe),
            "changes": [dataclasses.asdict(finding) for finding in self.findings],
        }


def check(old: str, new: str, *, directory: Path | None = None) -> CompatibilityReport:
    """Compare two versions of interfaces.

    Args:
        old: a module or package, the path of either, a folder of them, or a schema file (``*.json``).
        new: the same for the new version. Modules of the same name on both sides are kept apart.
        directory: the folder to which names and relative paths refer; by default the current one.

    Raises:
        CodegenError: a side cannot be read. The message says which and why.
    """
    directory = directory or Path.cwd()
    before, after = ({s["service"]: s for s in schemas_of(side, directory)} for side in (old, new))
    findings: list[Finding] = []
    for service in dict.fromkeys([*before, *after]):
        sides = ([schemas[service]] if service in schemas else [] for schemas in (before, after))
        for change in compare_all(*sides):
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
    findings.sort(key=lambda finding: (not finding.breaking, not finding.warning))
    return CompatibilityReport(old, new, len(before | after), tuple(findings))


def schemas_of(side: str, directory: Path | None = None) -> list[Schema]:
    """The schemas of the services in a module, package, folder or schema file, sorted by name. Raises CodegenError."""
    directory = directory or Path.cwd()
    if side.lower().endswith(".json"):
        return _from_file(side, directory)
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(_import_path())}
    command = [sys.executable, "-P", "-m", "rpcfw_codegen.dump", side]
    done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, check=False)
    if done.returncode != 0:
        said = done.stderr.decode(errors="backslashreplace").strip()
        raise CodegenError(f"{side}: reading it ended with exit code {done.returncode}:\n{said}")
    document = json.loads(done.stdout)
    if "error" in document:
        raise CodegenError(f"{side}: {document['error']}")
    services: list[Schema] = document["services"]
    return services


def schema_document(side: str, directory: Path | None = None) -> str:
    """The text of a schema file, which `check` accepts in place of code. Raises CodegenError."""
    return as_json(schemas_of(side, directory))


def _import_path() -> list[str]:
    """The import path for the child process: where this process found its packages, then PYTHONPATH."""
    own = [
        str(Path(str(module.__file__)).parents[depth])
        for module, depth in ((rpcfw._core.interface, 3), (sys.modules[__name__], 1))
    ]
    return list(dict.fromkeys([*own, *filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))]))


def _from_file(side: str, directory: Path) -> list[Schema]:
    try:
        return read_schemas((directory / side).read_bytes())
    except OSError as error:
        raise CodegenError(f"{side}: {error.strerror}; name a schema file that exists") from None
    except SchemaFileError as error:
        raise CodegenError(f"{side}: {error}") from None


def _counted(count: int, noun: str) -> str:
    return f"{count} {noun}{'' if count == 1 else 's'}"
