"""Runs `rpcfw console`: serves the page and its API until the process receives a stop signal."""

import asyncio
import contextlib
import dataclasses
from collections.abc import Callable, Sequence
from pathlib import Path

import rpcfw
from rpcfw._cli.access import Access
from rpcfw._cli.call.services import named_error, registry_at
from rpcfw._cli.console.api import Console, ConsoleCredentials
from rpcfw._cli.console.fleet import TIMEOUT_S, Fleet
from rpcfw._cli.console.rules import RuleSources
from rpcfw._cli.metadata import read_secret_token
from rpcfw._cli.output import CommandError, Exit, put, say
from rpcfw._cli.serve.run import prepare_process
from rpcfw._cli.serve.signals import STOP_SIGNALS, on_signals
from rpcfw._cli.targets import transports_of
from rpcfw._core.endpoint import without_password
from rpcfw._protocols.http.exchange import Exchange
from rpcfw.config.opening import open_source
from rpcfw.config.source import ConfigError
from rpcfw.http import Http

_TYPES = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}
_HEADERS = {
    "content-security-policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'",
    "x-content-type-options": "nosniff",
    "referrer-policy": "no-referrer",
    "cache-control": "no-cache",
}


@dataclasses.dataclass(frozen=True, slots=True)
class ConsoleOptions:
    """The options of `rpcfw console`."""

    access: Access
    names: Sequence[str] = ()
    listen: str = "127.0.0.1:0"
    allowed_hosts: Sequence[str] = ()
    rules: Sequence[str] = ()
    admin_token_file: Path | None = None
    statistics_token_file: Path | None = None
    trace_url: str = ""


class _Site(Http):
    """The HTTP protocol with the files of the page. It checks the Host header on every address."""

    def __init__(self, listen: str, allowed_hosts: Sequence[str]) -> None:
        # With an empty `allowed_hosts`, only loopback listeners would check the Host header. Adding "localhost",
        # which is allowed anyway, turns the check on for every address.
        super().__init__(listen, allowed_hosts=["localhost", *allowed_hosts], docs=False)
        files = [file for file in Path(__file__).with_name("static").iterdir() if file.suffix in _TYPES]
        self._files = {f"/{file.name}": (_TYPES[file.suffix], file.read_bytes()) for file in files}
        self._files["/"] = self._files["/index.html"]

    def handle(self, exchange: Exchange) -> None:
        """Send a file of the page, or pass the request to the API."""
        if exchange.method not in ("GET", "HEAD") or exchange.path not in self._files:
            super().handle(exchange)
        # If `allows` returns False, it has already sent the response.
        elif self.policy.allows(exchange):
            media_type, body = self._files[exchange.path]
            exchange.respond(200, [("content-type", f"{media_type}; charset=utf-8"), *_HEADERS.items()], body)


def run(options: ConsoleOptions) -> None:
    """Serve the console until SIGTERM or Ctrl-C."""

    async def main() -> None:
        serving = asyncio.ensure_future(serve(options))
        with on_signals(serving.cancel, *STOP_SIGNALS), contextlib.suppress(asyncio.CancelledError):
            await serving

    prepare_process()
    try:
        asyncio.run(main())
    except rpcfw.RpcError as error:
        raise named_error(error, options.access.url, "console") from error


async def serve(options: ConsoleOptions) -> None:
    """Print the console's address, and serve it until cancelled. Raises CommandError if an option is invalid."""
    access = options.access
    _check_trace_url(options.trace_url)
    admin = read_secret_token(options.admin_token_file, "--admin-token-file")
    statistics = read_secret_token(options.statistics_token_file, "--statistics-token-file")

    def own_admin_token() -> str:
        """Return the admin token, or "" if it is also sent to services, which could then unlock the console."""
        token = admin()
        return "" if token == statistics() or f"Bearer {token}" in access.metadata.values() else token

    if admin() and not own_admin_token():
        problem = "--admin-token-file needs a token of its own, because the other tokens are sent to services"
        raise CommandError(problem, Exit.USAGE)
    transports = transports_of(*access.tls, access.url)
    async with contextlib.AsyncExitStack() as stack:
        try:
            site = _Site(options.listen, options.allowed_hosts)
            sources = [open_source(each) for each in options.rules]
        except (ValueError, ImportError, ConfigError) as error:
            raise CommandError(str(error), Exit.USAGE) from None
        for source in sources:
            stack.push_async_callback(source.close)
        registry = await registry_at(access, TIMEOUT_S)
        stack.push_async_callback(registry.close)
        fleet = Fleet(registry, options.names, without_password(access.url), transports, statistics)
        rules = RuleSources(sources)
        credentials = ConsoleCredentials(own_admin_token, access.metadata, transports)
        console = Console(fleet, rules, credentials, options.trace_url)
        await stack.enter_async_context(fleet)
        # Serve only HTTP. An open page's event stream never ends, so a grace period would only delay the exit.
        await stack.enter_async_context(rpcfw.Server(console, listen=[], protocols=[site], grace_s=0))
        put(f"console: {site.endpoints[0]}/")
        if not admin():
            say("read-only; to call methods and edit rules, pass --admin-token-file FILE")
        async with asyncio.TaskGroup() as tasks:
            for name in rules.sources:
                tasks.create_task(rules.follow(name))
            # `own_admin_token` reads both the admin token and the statistics token.
            tasks.create_task(_keep_tokens_current(own_admin_token))
            await console.follow_fleet()


def _check_trace_url(url: str) -> None:
    if url and not (url.startswith(("http://", "https://")) and "{trace_id}" in url):
        raise CommandError(
            f"--trace-url must be an HTTP URL that contains {{trace_id}}, got {without_password(url)!r}; "
            "for Jaeger, use http://HOST:16686/trace/{trace_id}",
            Exit.USAGE,
        )


async def _keep_tokens_current(read_tokens: Callable[[], str]) -> None:
    """Read the token files every second, even while no request needs them.

    An unreadable file keeps the last token that was read. Without polling, that could be a long-revoked one.
    """
    while True:
        read_tokens()
        await asyncio.sleep(1)
