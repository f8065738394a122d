"""`Config`, which follows its sources and swaps validated snapshots atomically. Modelled on go-kratos' config.

A bad edit or an outage must not take a service down. A running process therefore keeps its last valid snapshot, and a
starting process can fall back to a local copy of each source (see `copies.py`). A *store* is a remote source, such as
etcd, and a *document* is the parsed content of one source.
"""

import asyncio
import contextlib
import functools
import inspect
import os
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from typing import Any, Self

from pydantic import BaseModel

from rpcfw._core.call import CallContext, hooks_of, outside_call, serving
from rpcfw._core.checks.arguments import shown
from rpcfw._core.text.logs import get_logger
from rpcfw._server.processes.worker_state import IN_POOL_CALL
from rpcfw.config.copies import OWN_FILES, Checkpoint, Copy, checkpoint_of, continue_from
from rpcfw.config.files import DiskSource
from rpcfw.config.opening import open_source
from rpcfw.config.snapshot import ConfigSnapshot, Layer, Setting
from rpcfw.config.source import ConfigError, Folder, Source

SOURCES_VARIABLE = "RPCFW_CONFIG"
_RETRY_S = 1.0
_log = get_logger("rpcfw.config")
_Documents = dict[int, dict[str, Any]]
"""The document of each source, by the source's index."""


def default_sources() -> list[str]:
    """Return the sources in the `RPCFW_CONFIG` variable, one per line. `rpcfw run --config` sets it."""
    return [line.strip() for line in os.environ.get(SOURCES_VARIABLE, "").splitlines() if line.strip()]


class Config[T: BaseModel]:
    """Typed settings from files, remote stores and the environment, reloaded when a source changes.

    Stores override files, the environment overrides both, and a later source overrides an earlier one of its kind.
    Use `async with`, or pass the object as a server's `lifespan`, to read stores and follow changes.

    Args:
        settings: A pydantic-settings class, or a pydantic model, which does not read the environment.
        sources: Paths, URLs or `Source` objects. The default is the sources of `rpcfw run --config`.
        section: The dotted name of the table to read. The default is everything except the `rpcfw` table.
        overrides: Values from your command line, which override all others.

    Example:
        ```python
        config = Config(ShopSettings, "shop.toml")
        server = rpcfw.Server(Shop(), lifespan=config)
        print(config.current.page_size)
        ```
    """

    def __init__(
        self,
        settings: type[T],
        *sources: str | os.PathLike[str] | Source,
        section: str | None = None,
        overrides: dict[str, Any] | None = None,
    ) -> None:
        if not (isinstance(settings, type) and issubclass(settings, BaseModel)):
            # Other values are not shown, because a source's URL may contain a password.
            got = (
                shown(settings) if isinstance(settings, type) else f"an instance of {type(settings).__name__}"
            )
            raise TypeError(f"Config requires a pydantic model or a pydantic-settings class first, got {got}")
        self._settings, self._section, self._overrides = settings, section or "", overrides or {}
        self._given = sources or tuple(default_sources())
        self._sources = [_opened(given) for given in self._given]
        self._read_locks = [asyncio.Lock() for _ in self._sources]
        self._last_read: _Documents = {}
        # The documents behind the snapshot. They lag behind `_last_read` while a source is invalid.
        self._applied: _Documents = {}
        self._snapshot: ConfigSnapshot[T] | None = None
        # The version that each server call read first, by the `id` of the call's context.
        self._pinned: dict[int, tuple[CallContext, T]] = {}
        self._prune_at = 0
        # Each subscriber has a lock, which makes an async callback handle one version at a time.
        self._subscribers: dict[asyncio.Lock, Callable[[T], object]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._entering = asyncio.Lock()
        self._users = 0  # the number of open `async with` blocks
        # `latest` warns once if a server call reads settings that nothing reloads. A `Config` that is created during a
        # call is exempt.
        self._warn_if_not_followed = bool(self._given) and serving() is None
        reader = f"{settings.__module__}.{settings.__qualname__} {self._section}"
        self._copies = {index: Copy(source, reader) for index, source in enumerate(self._sources)}
        # The local copy of the files that the settings class reads itself: `env_file` and `secrets_dir`. A snapshot's
        # `own_files` holds the contents of these files.
        self._own_files_copy = Copy(OWN_FILES, reader)
        # The raw data of each read, which becomes the source's local copy once it has passed validation.
        self._unsaved_checkpoints: dict[int, Checkpoint] = {}
        # `rpcfw.config.connect` sets this flag, and reports the errors of the skipped stores itself.
        self._skips_unreadable_stores = False
        self._store_errors: list[ConfigError] = []

    @property
    def current(self) -> T:
        """The settings. Within a server call, this stays the version that the call read first."""
        call = serving()
        context: Any = call and call.server_context
        if context is None or context.ended:
            return self.latest
        context = hooks_of(context).locate()[0] or context  # a middleware may have wrapped it
        # A context variable would not work: the call's tasks and threads must share the version, whichever of them
        # reads it first.
        pinned = self._pinned.get(id(context))
        if pinned is None:
            if len(self._pinned) > self._prune_at:
                self._prune()
            # `setdefault` keeps the first version if two threads of the call get here at once.
            pinned = self._pinned.setdefault(id(context), (context, self.latest))
        _, settings = pinned
        return settings

    @property
    def latest(self) -> T:
        """The newest valid settings, even within a call. Use this in long-lived streams."""
        if self._sources and IN_POOL_CALL.get():
            reason = (
                "reloads do not reach @rpcfw.in_process methods; pass the values as arguments, or read them once "
                "in an @rpcfw.on_process_start method"
            )
            raise ConfigError(self._sources[0].name, "", reason)
        if self._warn_if_not_followed and not self._users and serving():
            self._warn_if_not_followed = False
            _log.warning("%s is not reloaded; pass lifespan=config to the server", self._settings.__name__)
        return self._loaded().value

    async def get(self) -> T:
        """Return `current`. Use this as a dependency: `rpcfw.Depends(config.get)`."""
        return self.current

    def explain(self) -> list[Setting]:
        """Return each key with its value and source. Secrets are masked."""
        return self._loaded().explain()

    def subscribe(self, callback: Callable[[T], object]) -> Callable[[], object]:
        """Call `callback` with the new settings after each change. Returns a function that unsubscribes.

        An async callback runs in the background, for one version at a time. Exceptions are logged.
        """
        lock = asyncio.Lock()
        self._subscribers[lock] = callback
        return lambda: self._subscribers.pop(lock, None)

    async def reload(self) -> T:
        """Read all sources now and return the settings. On ConfigError, the previous settings stay in effect."""
        if self._snapshot is not None and not self._users:
            self._warn_if_not_followed = False  # the application reloads it
        # If there are previous settings, a failure leaves them in effect, so no local copy is needed.
        await self._load(self._restore_copies() if self._snapshot is None else {})
        return self.latest

    async def __aenter__(self) -> Self:
        async with self._entering:
            self._users += 1
            if self._users == 1:
                try:
                    await self._load(self._restore_copies())
                except BaseException:
                    self._users = 0
                    await self._close_sources()
                    raise
                for index in range(len(self._sources)):
                    self._start(self._follow(index))
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        async with self._entering:
            self._users -= 1
            if not self._users:
                for task in self._tasks:
                    task.cancel()
                await asyncio.gather(*self._tasks, return_exceptions=True)
                await self._close_sources()
                self._prune()

    def _loaded(self) -> ConfigSnapshot[T]:
        """Return the snapshot. If there is none yet, load it synchronously, which only works for files."""
        if self._snapshot is None:
            copies = self._restore_copies()
            for index, source in enumerate(self._sources):
                if not isinstance(source, DiskSource):
                    reason = "not loaded yet; use `async with config`, or pass lifespan=config to the server"
                    raise ConfigError(source.name, "", reason)
                with self._falling_back(index, copies):
                    self._last_read[index] = source.read_now()
                    self._unsaved_checkpoints[index] = checkpoint_of(source)
            return self._apply_or_fall_back(copies)
        return self._snapshot

    async def _load(self, copies: _Documents) -> None:
        """Read and apply all sources. `copies` has the documents to fall back to, from `_restore_copies`."""
        try:
            for index in range(len(self._sources)):
                with self._falling_back(index, copies):
                    await self._fetch(index)
        finally:
            if not self._users:  # outside `async with`, nothing else would close the connections
                await self._close_sources()
        self._apply_or_fall_back(copies)

    def _restore_copies(self) -> _Documents:
        """Return the local copies that this process may start from if a source is unreadable or invalid."""
        copies: _Documents = {}
        for index, copy in self._copies.items():
            # `restore` also makes the source remember the saved version. If a store comes back empty, the source can
            # then detect the loss of data, so restore even a copy that is not returned.
            document = copy.restore(self._sources[index])
            # Any process may use a store's `cache`. The copies that workers share are only for recovery from a crash.
            if document is not None and (copy.is_cache or _replaces_crashed_worker()):
                copies[index] = document
        return copies

    @contextlib.contextmanager
    def _falling_back(self, index: int, copies: _Documents) -> Iterator[None]:
        """Use a source's local copy if the block fails to read the source."""
        try:
            yield
        except ConfigError as error:
            if index in copies:
                _log.warning("starting with the last good configuration: %s", error)
            elif self._skips_unreadable_stores and not isinstance(self._sources[index], DiskSource):
                self._store_errors.append(error)
            else:
                raise
            self._last_read[index] = copies.get(index, {})
            self._unsaved_checkpoints.pop(index, None)

    def _apply_or_fall_back(self, copies: _Documents) -> ConfigSnapshot[T]:
        try:
            return self._apply(self._last_read)
        except ConfigError as error:
            if not copies:
                raise
            # Try to replace one source with its copy, and only then all of them.
            single_copies = [{index: document} for index, document in copies.items()]
            for older in [*single_copies, copies]:
                with contextlib.suppress(ConfigError):
                    snapshot = self._apply(self._last_read | older)
                    _log.warning("starting with the last good configuration: %s", error)
                    return snapshot
            raise

    async def _fetch(self, index: int) -> None:
        async with self._read_locks[index]:  # a slow read must not overwrite a newer one
            source = self._sources[index]
            self._last_read[index] = await source.read()
            self._unsaved_checkpoints[index] = checkpoint_of(source)

    def _layers(self, documents: _Documents) -> list[Layer]:
        """Return the documents from lowest to highest precedence: files first, and then stores."""
        order = sorted(documents, key=lambda index: (not isinstance(self._sources[index], DiskSource), index))
        return [(self._sources[index].name, documents[index]) for index in order]

    def _validated(self, documents: _Documents, *, may_keep_files: bool) -> ConfigSnapshot[T]:
        """Create a snapshot. With `may_keep_files`, an invalid `env_file` or `secrets_dir` keeps its last values."""
        own_files = self._snapshot.own_files if self._snapshot else self._own_files_copy.restore(OWN_FILES)
        create = functools.partial(
            ConfigSnapshot, self._settings, self._section, self._layers(documents), self._overrides
        )
        try:
            return create(own_files)
        except ConfigError as error:
            # If the previous contents of the files are valid with these documents, the files caused the error.
            if may_keep_files and own_files:
                with contextlib.suppress(ConfigError):
                    new = create(own_files, rereads=False)
                    _log.warning("keeping the previous values of env_file and secrets_dir: %s", error)
                    return new
            raise

    def _apply(self, documents: _Documents, *, is_change: bool = False) -> ConfigSnapshot[T]:
        """Validate the documents, put them into effect, save their local copies and notify the subscribers."""
        # A damaged `env_file` or `secrets_dir` must not block the update of a followed source (`is_change`) or the
        # replacement of a crashed worker. It does fail a normal start and `reload`.
        is_replacement = self._snapshot is None and _replaces_crashed_worker()
        new = self._validated(documents, may_keep_files=is_change or is_replacement)
        if new.own_files:
            self._own_files_copy.save({}, new.own_files)
        old = self._snapshot
        self._snapshot = new
        self._applied = dict(documents)
        for index, copy in self._copies.items():
            # Only save the data of the last read if that version was validated, and not an older one in its place.
            if index in self._unsaved_checkpoints and documents[index] is self._last_read[index]:
                copy.save(self._unsaved_checkpoints.pop(index))
        self._prune()
        if old is not None and old.value != new.value:
            with outside_call():
                self._notify(new.value)
        return new

    def _notify(self, value: T) -> None:
        for lock, callback in list(self._subscribers.items()):
            try:
                if inspect.iscoroutinefunction(callback):
                    self._start(_run_subscriber(functools.partial(callback, value), lock))
                elif inspect.isawaitable(result := callback(value)):
                    # A callback such as a lambda has returned an awaitable. `_run_subscriber` requires a function.
                    self._start(_run_subscriber(functools.partial(asyncio.ensure_future, result), lock))
            except Exception:
                _log.exception("a configuration subscriber failed")

    async def _follow(self, index: int) -> None:
        """Apply each change of one source until cancelled. A repeated error message is only logged once."""
        source, reported = self._sources[index], ""
        while True:
            try:
                async for _ in source.changes():
                    problem = await self._refresh(index)
                    if problem and problem != reported:
                        _log.warning("keeping the previous configuration: %s", problem)
                    reported = problem
            except Exception:
                _log.exception("failed to follow %s; retrying", source.name)
            await asyncio.sleep(_RETRY_S)

    async def _refresh(self, index: int) -> str:
        """Apply the changes of one source. Returns the error message if that fails."""
        try:
            await self._fetch(index)
            if self._last_read[index] != self._applied[index]:
                before = self.latest
                try:
                    self._apply(self._last_read, is_change=True)
                except ConfigError:  # an invalid update of another source must not block this one
                    self._apply_valid_files(index, self._last_read[index])
                if self.latest != before:
                    _log.info("loaded %s from %s", self._settings.__name__, self._sources[index].name)
        except ConfigError as error:
            return str(error)
        return ""

    def _apply_valid_files(self, index: int, new: dict[str, Any]) -> None:
        """Apply the new document of one source, or as much of it as is valid.

        If a folder is invalid, revert changed files to their applied versions until the folder passes validation.
        ConfigError is raised even if that succeeds, so that the caller can report the invalid file.
        """
        try:
            self._apply(self._applied | {index: new}, is_change=True)
        except ConfigError as error:
            if isinstance(new, Folder) and isinstance(old := self._applied[index], Folder):
                changed = [
                    name for name in old.files | new.files if new.files.get(name) != old.files.get(name)
                ]
                # Revert one file at a time, starting with the one that the error names. The others are tried too,
                # because the error for a missing key or from a validator does not identify the file.
                suspect = error.source
                for name in sorted(changed, key=lambda name: name != suspect):
                    rest = new.reverted(name, old)
                    with contextlib.suppress(ConfigError):
                        self._apply(self._applied | {index: rest}, is_change=True)
                        self._copies[index].save(rest.checkpoint)
                        break
                else:
                    # Reverting one file was not enough. Revert the file that the error names, and search again.
                    if error.source in changed:
                        self._apply_valid_files(index, new.reverted(error.source, old))
            raise
        if isinstance(new, Folder):
            self._copies[index].save(new.checkpoint)

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        with outside_call():
            task = asyncio.create_task(work, name="rpcfw-config")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _prune(self) -> None:
        """Forget the pinned versions of calls that have ended."""
        # Other threads can add or remove entries during this loop.
        for key, (context, _) in self._pinned.copy().items():
            if context.ended:
                self._pinned.pop(key, None)
        # Wait until the dictionary has doubled, so that the average cost per call stays constant.
        self._prune_at = 2 * len(self._pinned) + 8

    async def _close_sources(self) -> None:
        """Close the stores that were opened from a URL, and prepare them to be used again."""
        for index, (given, source) in enumerate(zip(self._given, self._sources, strict=True)):
            if source is not given and not isinstance(source, DiskSource):
                self._sources[index] = reopened = _opened(given)
                continue_from(source, reopened)
                await source.close()


def _replaces_crashed_worker() -> bool:
    """Return whether `rpcfw run` started this process after a crash, so that it may use the last good settings."""
    return bool(os.environ.get("RPCFW_WORKER_CRASHED"))


def _opened(given: str | os.PathLike[str] | Source) -> Source:
    if isinstance(given, str | os.PathLike):
        return open_source(given)
    if not hasattr(given, "changes"):
        raise TypeError(f"a source must be a path, a URL or a Source, got {type(given).__name__}")
    return given


async def _run_subscriber(start: Callable[[], Awaitable[object]], lock: asyncio.Lock) -> None:
    try:
        async with lock:
            await start()
    except Exception:
        _log.exception("a configuration subscriber failed")
