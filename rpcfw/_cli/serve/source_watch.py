"""`rpcfw run --reload`: finds the application's source files and watches them for changes.

It polls several times a second, which needs no extra dependency and works on every file system. Polling is cheap
because only directories with imported files are watched.
"""

import asyncio
import contextlib
import os
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

from rpcfw._cli.serve.app_loader import LIBRARIES, RPCFW

POLL_S = 0.25
QUIET_S = 0.1
"""Debounce interval in seconds. Editors may write several files, or replace a file in several steps."""


def own_files(error: BaseException | None = None) -> list[str]:
    """Return the application's source files.

    These are the files that have been imported, plus those in the traceback of a failed import.
    """
    files = {getattr(module, "__file__", None) for module in list(sys.modules.values())}
    while error is not None:
        if isinstance(error, SyntaxError):
            files.add(error.filename)
        trace = error.__traceback__
        while trace is not None:
            files.add(trace.tb_frame.f_code.co_filename)
            trace = trace.tb_next
        error = error.__cause__
    return sorted(
        file
        for file in files
        if file
        and file.endswith(".py")
        and not file.startswith(LIBRARIES)
        and not Path(file).is_relative_to(RPCFW)
    )


class SourceWatch:
    """Watches directories for changed, added or removed Python files.

    Attributes:
        folders: The watched directories.
        changes: The number of changes detected so far.
        next_change: Set at the next change, and then replaced.
    """

    def __init__(self) -> None:
        self.folders: set[Path] = set()
        self.changes = 0
        self.next_change = asyncio.Event()
        self._seen: dict[Path, tuple[int, ...]] = {}

    def add(self, files: Iterable[str]) -> None:
        """Start watching the directories that contain the given files."""
        new = {Path(file).resolve().parent for file in files} - self.folders
        self.folders |= new
        self._seen.update(_found_in(new))

    async def run(self, on_change: Callable[[Sequence[str]], None]) -> None:
        """Check the source files for changes until cancelled, calling `on_change` with the changed file names."""
        while True:
            names = await self.changed()
            self.changes += 1
            on_change(names)
            self.next_change.set()
            self.next_change = asyncio.Event()

    async def changed(self) -> list[str]:
        """Wait for source files to change, and return their names once no further changes are detected."""
        while True:
            await asyncio.sleep(POLL_S)
            found = dict(_found_in(self.folders))
            if found == self._seen:
                continue
            while True:
                await asyncio.sleep(QUIET_S)
                later = dict(_found_in(self.folders))
                if later == found:
                    break
                found = later
            # A (path, stamp) pair that is in only one of the two scans belongs to an added, removed or modified file.
            different = {path for path, _ in self._seen.items() ^ found.items()}
            names = sorted(map(_shown, different))
            self._seen = found
            if names:  # empty if the change was undone
                return names


def _found_in(folders: Iterable[Path]) -> Iterator[tuple[Path, tuple[int, ...]]]:
    """Yield the Python files and packages in the directories, with their modification stamps.

    Packages are included because a missing module may be added as a package.
    """
    for folder in folders:
        with contextlib.suppress(OSError), os.scandir(folder) as entries:
            for entry in entries:
                if entry.name.endswith(".py"):
                    path = folder / entry.name
                elif "." not in entry.name:
                    path = folder / entry.name / "__init__.py"
                else:
                    continue
                with contextlib.suppress(OSError):  # there is no such file, or it was just removed
                    status = path.stat()
                    yield path, (status.st_mtime_ns, status.st_size, status.st_ino)


def _shown(path: Path) -> str:
    return str(path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path)
