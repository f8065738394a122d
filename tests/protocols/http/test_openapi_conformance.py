"""Independent tools check the OpenAPI document, and that a real server behaves as the document says.

Set RPCFW_OPENAPI_CASES=2000 for a longer run that adds boundary values, and RPCFW_OPENAPI_SEED to vary the cases.
No method returns a tuple, because schemathesis cannot read `prefixItems` in a response; see test_openapi.py.
"""

import asyncio
import json
import os
import re
import subprocess
import sys

import pytest

import rpcfw
from rpcfw.auth import ClientCertificates, Login, Principal, StaticTokens
from rpcfw.http import Http, openapi
from tests.protocols.http.openapi_catalog import Catalog

pytestmark = pytest.mark.integration

CASES = int(os.environ.get("RPCFW_OPENAPI_CASES", "100"))
PHASES = "examples,coverage,fuzzing" if CASES >= 2000 else "examples,fuzzing"
SEED = os.environ.get("RPCFW_OPENAPI_SEED", "1")
TOKEN = "a-token-for-the-conformance-test"
HOOKS = """
import json
import re
import schemathesis

@schemathesis.serializer("application/x-ndjson")
def write_line(context, value):
    return value if isinstance(value, bytes) else json.dumps(value).encode() + b"\\n"

@schemathesis.hook
def filter_failure(context, failure, case, response):
    # The document says int64, which client generators understand, but the server also accepts uint64.
    numbers = re.findall(r"[0-9]{19,20}", repr((case.path_parameters, case.query, case.body)))
    is_uint64 = any(2**63 <= int(number) < 2**64 for number in numbers)
    return not (is_uint64 and type(failure).__name__ == "AcceptedNegativeData" and "maximum" in failure.message)
"""


def run(folder, *command):
    environment = {**os.environ, "SCHEMATHESIS_HOOKS": "hooks", "PYTHONPATH": str(folder), "NO_PROXY": "*"}
    done = subprocess.run(
        [sys.executable, "-m", *command],
        cwd=folder,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_a_validator_accepts_the_document(tmp_path):
    login = Login(StaticTokens({TOKEN: Principal("ada")}), ClientCertificates())
    (tmp_path / "openapi.json").write_text(json.dumps(openapi(Catalog, middleware=[login])))
    assert "OK" in run(tmp_path, "openapi_spec_validator", "openapi.json")


@pytest.mark.time_limit(max(180, CASES // 4))
async def test_schemathesis_finds_no_failure(tmp_path):
    print(f"seed {SEED}")
    (tmp_path / "hooks.py").write_text(HOOKS)
    http, login = Http(), Login(StaticTokens({TOKEN: Principal("ada")}))
    operations = sum(map(len, openapi(Catalog)["paths"].values()))
    async with rpcfw.serve(Catalog(), protocols=[http], middleware=[login]):
        report = await asyncio.to_thread(
            run,
            tmp_path,
            *("schemathesis.cli", "run", f"{http.endpoints[0]}/openapi.json", "--checks=all", "--no-color"),
            *(f"--header=Authorization: Bearer {TOKEN}", f"--seed={SEED}", "--generation-database=none"),
            *(f"--max-examples={CASES * 5 // 4 // operations}", "--suppress-health-check=all", "--no-shrink"),
            f"--phases={PHASES}",
        )
    print(report)
    assert int(re.search(r"(\d+) generated", report)[1]) >= CASES
