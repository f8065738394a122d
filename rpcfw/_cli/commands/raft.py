"""`rpcfw raft`, which inspects and operates the cluster of a replicated service."""

import asyncio
import os
import tempfile
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

import rpcfw
from rpcfw._cli.access import ENDPOINT_VARIABLE, SERVER_PANEL, ServerOptions, asks_server
from rpcfw._cli.help_page import EXIT_CODES_SHORT, Command, command_group
from rpcfw._cli.notation import DEFAULT_ENDPOINT
from rpcfw._cli.options import DebugOption, JsonOption, TimeoutOption
from rpcfw._cli.output import CommandError, Exit, put, put_table, reporting, to_json
from rpcfw._cli.replication import addresses_of, fix_hash_seed

if TYPE_CHECKING:
    from rpcfw.raft import Admin, Status

Address = Annotated[str, typer.Argument(metavar="ADDRESS", help="The member's address.")]
File = Annotated[Path, typer.Argument(metavar="FILE", help="The backup file.")]
Member = Annotated[
    str | None,
    typer.Option(
        "--endpoint",
        "-e",
        **SERVER_PANEL,
        metavar="URL",
        help=f"Any member of the cluster. Default: ${ENDPOINT_VARIABLE} if set, otherwise {DEFAULT_ENDPOINT}",
    ),
]
_MAX_REDIRECTS = 20

app = command_group("Inspect and operate a replicated service.")


@app.command(cls=Command, epilog=EXIT_CODES_SHORT)
@asks_server(endpoint=Member)
def status(
    *,
    server: ServerOptions,
    timeout: TimeoutOption = 2.0,
    as_json: JsonOption = False,
    debug: DebugOption = False,
) -> None:
    """Show the role and progress of every member.

    Examples:
      rpcfw raft status -e 10.0.0.1:7001
    """

    async def ask(address: str) -> Status | str:
        try:
            return await _at(server, address, timeout, lambda admin: admin.status())
        except rpcfw.RpcError as error:
            return error.message

    async def ask_all() -> dict[str, Status | str]:
        first = await _at(server, None, timeout, lambda admin: admin.status())
        others = sorted({*first.voters, *first.learners} - {first.address})
        return {
            first.address: first,
            **dict(zip(others, await asyncio.gather(*map(ask, others)), strict=True)),
        }

    with reporting(as_json=as_json, debug=debug):
        found = dict(sorted(asyncio.run(ask_all()).items()))
        if as_json:
            put(
                to_json(
                    {key: {"error": each} if isinstance(each, str) else each for key, each in found.items()}
                )
            )
            return
        rows = [
            [address, "unknown", "", "", "", each]
            if isinstance(each, str)
            else [address, each.role, str(each.term), str(each.commit), str(each.applied), _error_of(each)]
            for address, each in found.items()
        ]
        put_table(["Member", "Role", "Term", "Commit", "Applied", "Error"], rows)


def _error_of(status: Status) -> str:
    if status.problem:
        return status.problem
    if status.snapshot_error:
        return f"cannot take a snapshot: {status.snapshot_error}"
    if status.is_recovering:
        return "recovering: not ready until it has caught up with a leader"
    if status.applied and not status.voters:
        return "does not know the voters, and learns them from the next leader"
    return ""


@app.command(cls=Command, epilog=EXIT_CODES_SHORT)
@asks_server(endpoint=Member)
def add(
    address: Address, *, server: ServerOptions, timeout: TimeoutOption = 60.0, debug: DebugOption = False
) -> None:
    """Add a member that was started with `rpcfw run --join`.

    Examples:
      rpcfw raft add 10.0.0.4:7001 -e 10.0.0.1:7001
    """
    with reporting(debug=debug):
        member = _address(address)
        asyncio.run(_at_leader(server, timeout, lambda admin: admin.add(member)))
        put(f"added {member}")


@app.command(cls=Command, epilog=EXIT_CODES_SHORT)
@asks_server(endpoint=Member)
def remove(
    address: Address, *, server: ServerOptions, timeout: TimeoutOption = 60.0, debug: DebugOption = False
) -> None:
    """Remove a member from the cluster.

    Examples:
      rpcfw raft remove 10.0.0.4:7001 -e 10.0.0.1:7001
    """
    with reporting(debug=debug):
        member = _address(address)
        asyncio.run(_at_leader(server, timeout, lambda admin: admin.remove(member)))
        put(f"removed {member}")


@app.command(cls=Command, epilog=EXIT_CODES_SHORT)
@asks_server(endpoint=Member)
def transfer(
    address: Address, *, server: ServerOptions, timeout: TimeoutOption = 60.0, debug: DebugOption = False
) -> None:
    """Transfer leadership to a member.

    Examples:
      rpcfw raft transfer 10.0.0.2:7001 -e 10.0.0.1:7001
    """
    with reporting(debug=debug):
        member = _address(address)
        asyncio.run(_at_leader(server, timeout, lambda admin: admin.transfer(member)))
        put(f"{member} is the leader")


@app.command(cls=Command, epilog=EXIT_CODES_SHORT)
@asks_server(endpoint=Member)
def backup(
    file: File, *, server: ServerOptions, timeout: TimeoutOption = 600.0, debug: DebugOption = False
) -> None:
    """Save the state, including every acknowledged command, to a file.

    Examples:
      rpcfw raft backup seats.backup -e 10.0.0.1:7001
    """

    async def download(admin: Admin) -> bytes:
        return b"".join([chunk async for chunk in admin.backup()])

    with reporting(debug=debug):
        _save(file, asyncio.run(_at_leader(server, timeout, download)))


@app.command(cls=Command, epilog=EXIT_CODES_SHORT)
def salvage(
    target: Annotated[str, typer.Argument(metavar="TARGET", help="The service, such as seats.py:Seats.")],
    file: File,
    data: Annotated[Path, typer.Option("--data", metavar="DIR", help="The directory of a stopped member.")],
    force: Annotated[
        bool,
        typer.Option("--force", help="Accept changed results, and drop the log from a corrupt record on."),
    ] = False,
    debug: DebugOption = False,
) -> None:
    """Create a backup from the directory of one surviving member, without changing the directory.

    Examples:
      rpcfw raft salvage seats.py seats.backup --data seats1
    """
    from rpcfw import raft
    from rpcfw._cli.serve.app_loader import load
    from rpcfw.raft.backup import replay
    from rpcfw.raft.services.declaration import is_replicated
    from rpcfw.storage import FileStorage

    async def read(service: type) -> tuple[bytes, int, int]:
        async with FileStorage(data) as storage:
            return await replay(storage, service, force)

    with reporting(debug=debug):
        fix_hash_seed()
        if not any(data.glob("log-*")):
            raise CommandError(f"{data} contains no Raft journal", Exit.USAGE)
        # The directory must stay unchanged, and the backup could overwrite one of its files.
        if file.parent.resolve() == data.resolve():
            raise CommandError(f"the backup file must be outside {data}", Exit.USAGE)
        found = load(target)
        services = [each for each in (found if isinstance(found, list) else [found]) if is_replicated(each)]
        if len(services) != 1:
            raise CommandError(
                f"{target} must name one @rpcfw.raft.replicated class, as in seats.py:Seats", Exit.USAGE
            )
        try:
            state, term, index = asyncio.run(read(services[0]))
        except BlockingIOError:
            raise CommandError(
                f"{data} is in use; stop the member first. If importing {target} opens the directory, pass a copy"
            ) from None
        except (OSError, ValueError, raft.JournalDamaged) as error:
            raise CommandError(str(error)) from None
        put(f"the log ends at term {term}, index {index}")
        _save(file, state)


@app.command(cls=Command, epilog=EXIT_CODES_SHORT)
def restore(
    file: File,
    data: Annotated[Path, typer.Option("--data", metavar="DIR", help="The member's empty directory.")],
    peers: Annotated[
        str, typer.Option("--peers", metavar="A,B,C", help="The addresses of all members of the new cluster.")
    ],
    debug: DebugOption = False,
) -> None:
    """Prepare one member of a new cluster from a backup. Run this for every member before you start it.

    Examples:
      rpcfw raft restore seats.backup --data new1 --peers a:7001,b:7001,c:7001
    """
    from rpcfw import raft
    from rpcfw.storage import FileStorage

    async def write(state: bytes, voters: list[str]) -> None:
        async with FileStorage(data) as storage:
            await raft.restore(storage, state, voters)

    with reporting(debug=debug):
        if not (voters := addresses_of(peers)):
            raise CommandError("--peers requires at least one address", Exit.USAGE)
        try:
            header, newline, state = file.read_bytes().partition(b"\n")
            if header + newline != _header(state):
                raise CommandError(f"{file} is damaged, or was not written by `rpcfw raft backup`")
            asyncio.run(write(state, voters))
        except OSError as error:
            raise CommandError(str(error)) from None
        put(f"restored {file} to {data}")


def _save(file: Path, state: bytes) -> None:
    try:
        with tempfile.TemporaryDirectory(dir=file.parent) as folder:
            partial = Path(folder, file.name)
            partial.touch(0o600)
            with partial.open("wb") as output:
                output.write(_header(state) + state)
                output.flush()
                os.fsync(output.fileno())
            partial.replace(file)
    except OSError as error:
        raise CommandError(f"cannot write {file}: {error.strerror}") from None
    put(f"saved {len(state):,} bytes to {file}")


def _header(state: bytes) -> bytes:
    """Return the first line of a backup file, which has the format version and a checksum."""
    import hashlib

    return f"rpcfw raft backup 1 sha256:{hashlib.sha256(state).hexdigest()}\n".encode()


def _address(text: str) -> str:
    found = addresses_of(text)
    if len(found) != 1:
        raise CommandError(f"expected one address, got {text!r}", Exit.USAGE)
    return found[0]


async def _at[T](
    server: ServerOptions, address: str | None, timeout_s: float, ask: Callable[[Admin], Awaitable[T]]
) -> T:
    """Call a member, or the server that the user specified if `address` is None."""
    from rpcfw._cli.targets import transports_of
    from rpcfw._client.url_options import without_ignored_options
    from rpcfw.raft import Admin

    access = server.access()
    url = access.url
    # The address comes from a server. Require the user's scheme, so that credentials meant for TLS are never sent
    # without it, and keep the TLS settings in the query of the user's URL.
    if address is not None:
        if address.partition(":")[0] != url.partition(":")[0]:
            raise rpcfw.RpcError(
                rpcfw.Code.FAILED_PRECONDITION, f"{address} has another scheme; use -e {address}"
            )
        url = without_ignored_options(address) + "".join(url.partition("?")[1:])
    # Make a single attempt at this member. `_at_leader` follows redirects itself.
    async with rpcfw.connect(url, retry=None, transports=transports_of(*access.tls, url)) as client:
        return await ask(
            rpcfw.with_options(client.stub(Admin), timeout_s=timeout_s, metadata=access.metadata)
        )


async def _at_leader[T](server: ServerOptions, timeout_s: float, ask: Callable[[Admin], Awaitable[T]]) -> T:
    address = None
    for _ in range(_MAX_REDIRECTS):
        try:
            return await _at(server, address, timeout_s, ask)
        except rpcfw.Redirect as redirect:
            address = redirect.to
            # While the leader changes, members may redirect to each other. The pauses add up to a second.
            await asyncio.sleep(0.05)
    return await _at(server, address, timeout_s, ask)
