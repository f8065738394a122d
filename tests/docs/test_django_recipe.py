"""The manual's dependency lets Django's ORM recover from a restart of PostgreSQL."""

import asyncio
import json
import subprocess
import sys

import pytest

from tests.docs.pages import ROOT, blocks_of
from tests.examples.transactions.database_servers import Postgresql
from tests.registry.servers import owned

pytestmark = pytest.mark.integration

(RECIPE,) = [
    block.text
    for block in blocks_of(ROOT / "docs/guide/threads-and-processes.md")
    if "close_old_connections" in block.text
]
PROGRAM = """
import json, logging, sys
from concurrent.futures import ThreadPoolExecutor
import django, rpcfw.blocking
from django.conf import settings

logging.disable()
settings.configure(DATABASES={"default": json.loads(sys.argv[1])})
django.setup()
with (
    rpcfw.blocking.serve(Reports(), limits=rpcfw.Limits(threads=2)) as server,
    rpcfw.blocking.connect(server.endpoint, timeout_s=60) as client,
    ThreadPoolExecutor(2) as pool,
):
    for _ in sys.stdin:
        calls = [pool.submit(client.stub(Reports).answer) for _ in range(20)]
        print(sum(call.exception() is not None for call in calls), flush=True)
"""


@pytest.mark.parametrize(
    ("has_dependency", "settings", "failures"),
    [
        (True, {}, [0]),
        (True, {"CONN_MAX_AGE": 600, "CONN_HEALTH_CHECKS": True}, [0]),
        pytest.param(True, {"CONN_MAX_AGE": 600}, [1, 2], marks=pytest.mark.long),
        pytest.param(False, {}, range(3, 21), marks=pytest.mark.long),
    ],
)
def test_calls_after_a_restart(has_dependency, settings, failures):
    recipe = RECIPE if has_dependency else RECIPE.replace(", _: None = rpcfw.Depends(database)", "")
    with owned(Postgresql()) as postgresql:
        asyncio.run(postgresql.start())
        database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "test"}
        database |= {"HOST": str(postgresql.folder), **settings}
        command = [sys.executable, "-c", recipe + PROGRAM, json.dumps(database)]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as program:

            def count_failures():
                print(file=program.stdin, flush=True)
                return int(program.stdout.readline())

            assert count_failures() == 0
            postgresql.kill()
            asyncio.run(postgresql.start())
            assert count_failures() in failures
