"""Run `rpcfw console` next to the demo, and keep some traffic flowing after the scenario has ended."""

import asyncio
import contextlib
import dataclasses
import secrets
from collections.abc import AsyncIterator
from pathlib import Path

import rpcfw
from examples.processes import ServerFailed
from examples.search.cluster import command
from examples.search.stubs import SearchStub
from rpcfw.config import TrafficRules

_START_S = 60.0
_PAUSE_S = 0.02


@dataclasses.dataclass(frozen=True, slots=True)
class WebConsole:
    """A console process, and the files that the demo's servers and clients share with it."""

    output: asyncio.StreamReader
    admin_token: str
    statistics_token_file: Path
    rules_file: Path

    async def url(self) -> str:
        """Wait for the console to start, and return a URL that unlocks it. Call this once."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_START_S):
                if line := (await self.output.readline()).decode():
                    return f"{line.split()[-1]}#token={self.admin_token}"
        raise ServerFailed("the console did not start; to see why, run: rpcfw console")


@contextlib.asynccontextmanager
async def web_console(registry: str, folder: Path) -> AsyncIterator[WebConsole]:
    """Start a console with new tokens and an empty rules file in `folder`, and stop it on exit."""
    admin, statistics, rules = folder / "admin.token", folder / "statistics.token", folder / "rules.toml"
    token = secrets.token_hex(16)
    for file, text in ((admin, token), (statistics, secrets.token_hex(16)), (rules, "[rpcfw.rules]\n")):
        file.write_text(text)
    async with command(
        "console", "search.Search", "--registry", registry, "--listen", "127.0.0.1:0", "--rules", str(rules),
        "--admin-token-file", str(admin), "--statistics-token-file", str(statistics),
    ) as process:  # fmt: skip
        assert process.stdout is not None
        yield WebConsole(process.stdout, token, statistics, rules)


async def keep_calling(registry: str, rules_file: Path) -> None:
    """Make about 50 calls per second until cancelled, following the rules that you set in the console."""
    async with rpcfw.connect(registry, rules=TrafficRules(rules_file)) as client:
        search = SearchStub(client)
        while True:
            with contextlib.suppress(rpcfw.RpcError):  # a rule or a killed server can make a call fail
                await search.count("import")
            await asyncio.sleep(_PAUSE_S)
