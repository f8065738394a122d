"""An owner releases the references of holder processes that are killed or stopped."""

import asyncio
import contextlib
import signal
import sys
from pathlib import Path

import pytest

import rpcfw
from tests.references.holders import Owner

ROOT = Path(__file__).parents[2]


@contextlib.asynccontextmanager
async def started(*arguments):
    """Start an owner or a holder, and yield the process with the first line of its output."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "tests.references.holders", *arguments, stdout=asyncio.subprocess.PIPE, cwd=ROOT
    )
    try:
        yield process, (await process.stdout.readline()).decode().strip()
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()


@pytest.mark.slow
@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSTOP], ids=lambda how: how.name)
async def test_10000_references_are_released_and_their_memory_is_freed(how):
    async with started() as (_, endpoint), rpcfw.connect(endpoint) as client:
        owner = client.stub(Owner)
        before = await owner.memory()
        async with started(endpoint, "5000") as (first, _), started(endpoint, "5000") as (second, _):
            assert await owner.cleaned_up() == 0
            first.send_signal(how)
            second.send_signal(how)
            async with asyncio.timeout(60):
                while await owner.cleaned_up() < 10_000:  # it runs in another process
                    await asyncio.sleep(0.05)
        after = await owner.memory()
        assert await owner.cleaned_up() == 10_000
        assert after <= 1.05 * before
