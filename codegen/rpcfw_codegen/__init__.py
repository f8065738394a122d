"""The code generator of `rpcfw gen`, and the comparison of interfaces of `rpcfw check`.

It reads `rpcfw._core.interface` and `rpcfw.errors` only, so it needs no running server.
"""

from rpcfw_codegen.errors import CodegenError
from rpcfw_codegen.files import StaleFile, stale, write
from rpcfw_codegen.generate import DEFAULT_WIDTH, GeneratedFile, generate
from rpcfw_codegen.versions import CompatibilityReport, Finding, check, schema_document, schemas_of

Report = CompatibilityReport  # the older name

__all__ = [
    "DEFAULT_WIDTH",
    "CodegenError",
    "CompatibilityReport",
    "Finding",
    "GeneratedFile",
    "Report",
    "StaleFile",
    "check",
    "generate",
    "schema_document",
    "schemas_of",
    "stale",
    "write",
]
