"""Creates the server for `rpcfw run --data`, which runs one member of a replicated service."""

import dataclasses
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Literal

import rpcfw
from rpcfw._cli.notation import DEFAULT_ENDPOINT
from rpcfw._cli.output import CommandError, Exit, as_usage_error, say
from rpcfw._core.endpoint import configured_endpoint
from rpcfw._core.idempotency_keys import is_replicated_service
from rpcfw._core.text.text_input import TextError, text_of

# Saved before the application is imported, because it may change both.
_ENVIRONMENT = dict(os.environ)
try:
    _DIRECTORY = Path.cwd()
except OSError:  # it was deleted
    _DIRECTORY = Path()


@dataclasses.dataclass(frozen=True, slots=True)
class ReplicationOptions:
    """The options of `rpcfw run` for replicated services."""

    data: Path
    peers: str = ""
    join: bool = False
    secret_file: Path | None = None
    no_secret: bool = False

    def server(self, served: rpcfw.Server | list[Any], addresses: Sequence[str]) -> rpcfw.Server:
        """Return the server of the member whose address is the first of `addresses`."""
        from rpcfw.raft import serve
        from rpcfw.raft.services.declaration import is_replicated

        if isinstance(served, rpcfw.Server) or len(served) != 1 or not is_replicated(type(served[0])):
            raise CommandError(
                "--data requires exactly one class that is decorated with @rpcfw.raft.replicated", Exit.USAGE
            )
        address = configured_endpoint(addresses[0] if addresses else DEFAULT_ENDPOINT).address
        peers = addresses_of(self.peers)
        if peers and address not in peers:
            raise CommandError(
                f"--peers must include this member's address {address}; set it with --listen or --advertise",
                Exit.USAGE,
            )
        secret: str | Literal[False] | None = False if self.no_secret else read_secret(self.secret_file)
        return serve(type(served[0]), address, data=self.data, peers=peers, join=self.join, secret=secret)


def read_secret(path: Path | str | None) -> str | None:
    """Return the secret in the file given as ``--peer-secret-file``, or None if there is no such option."""
    if not path:
        return None
    try:
        secret = text_of(Path(path).read_bytes()).strip()
    except (OSError, TextError) as error:
        raise CommandError(f"--peer-secret-file {path}: {error}", Exit.USAGE) from None
    if not secret:
        raise CommandError(f"--peer-secret-file {path}: the file is empty", Exit.USAGE)
    return secret


def fix_hash_seed(*, is_worker: bool = False) -> None:
    """Restart the `rpcfw` command with `PYTHONHASHSEED=0`, so that all members iterate over sets in the same order.

    The process keeps its ID. If it cannot be replaced, print a warning. Do nothing if the user has chosen a seed, or
    if the command runs inside another program.
    """
    # Both the console script and `python -m rpcfw` import the command's `main` into `__main__`.
    main = getattr(sys.modules["__main__"], "main", None)
    is_command = getattr(main, "__module__", "") == "rpcfw._cli.main"
    is_fixed = _ENVIRONMENT.get("PYTHONHASHSEED", "").isdecimal() and not sys.flags.ignore_environment
    if is_fixed or not (is_command or is_worker):
        return
    # Windows can only start a child, which would keep running when a service manager kills this process.
    if is_worker or sys.flags.ignore_environment or sys.platform == "win32":
        say(
            "warning: the order of sets differs between members; "
            "set PYTHONHASHSEED to the same number on each, and run Python without -E or -I"
        )
        return
    os.chdir(_DIRECTORY)
    os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], {**_ENVIRONMENT, "PYTHONHASHSEED": "0"})


def check_not_replicated(services: Sequence[Any]) -> None:
    """Raise CommandError if a replicated service is about to be served without --data."""
    for spec in map(rpcfw.spec_of, services):
        if is_replicated_service(spec):
            raise CommandError(f"{spec.name} is replicated; pass --data DIR to store its log", Exit.USAGE)


def addresses_of(text: str) -> list[str]:
    """Parse comma-separated addresses, whose scheme defaults to tcp. Raises CommandError if one is invalid."""
    words = [word.strip() for word in text.split(",") if word.strip()]
    with as_usage_error(ValueError):
        return [configured_endpoint(word if "://" in word else f"tcp://{word}").address for word in words]
