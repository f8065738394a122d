"""Protects the traffic rules of a lost source from being discarded by the next edit.

A source is lost if its file or key has disappeared, for example after Redis restarted without persistence. Running
processes keep the last rules, but an edit would start from an empty document and replace them all.

Each process therefore writes the rules that it still uses, its "retained" rules, to the source's history document (see
`history.py`). Edits on any machine then fail, and `rpcfw rules restore` can write the rules back to the source.

Before `rpcfw rules set` creates a key, it waits one second for a process to record its rules.

Without such a record, an edit still fails if a surviving history or a `cache` folder shows that the source was lost,
emptied or truncated.
"""

import asyncio
import contextlib
import time
from typing import Any

from rpcfw._core.runtime.notifier import wait_at_most
from rpcfw.config.files import DiskSource
from rpcfw.config.rules.document import described, has_settings, stored_rules
from rpcfw.config.rules.history import Retained, log, reconcile_history, record_retained
from rpcfw.config.source import ConfigError, Source
from rpcfw.config.stores.store import StoreSource

_RECORD_S = 5.0
"""The interval between checks that the history still has the retained rules, because the store may lose them too."""


class LossRecorder:
    """Keeps a copy of a source's rules in its history document for as long as the source is lost.

    `Follower` runs one recorder for each source. After each read, it calls `on_read` or `on_failure` with the source's
    last valid rules.
    """

    def __init__(self, source: Source) -> None:
        self._source = source
        self._read_at = 0.0
        self._retained: Retained | None = None  # None unless the source is lost
        self._is_due = asyncio.Event()
        self._has_warned = False

    def on_read(self, rules: dict[str, Any]) -> None:
        """Stop recording, and log the retained rules that the source no longer has."""
        if self._retained:
            self._is_due.set()
            before = stored_rules(self._retained.document, self._source)
            now = stored_rules(rules, self._source)
            if gone := {rule: value for rule, value in before.items() if rule not in now}:
                log.warning(
                    "%s is back without these rules: %s", self._source.name, "; ".join(described(gone))
                )
        self._read_at = time.time()
        self._retained = None
        self._has_warned = False

    def on_failure(self, rules: dict[str, Any]) -> None:
        """Start recording if the source is lost, rather than unreachable or invalid."""
        if rules and (document := _lost_document(self._source)):
            self._retained = Retained(dict(rules), self._read_at, has_settings(document))
            self._is_due.set()

    async def run(self) -> None:
        """Keep the record in the history whenever the source is lost, until cancelled."""
        while True:
            await wait_at_most(self._is_due, _RECORD_S if self._retained else None)
            self._is_due.clear()
            try:
                if self._retained:
                    await record_retained(self._source, self._retained)
                else:
                    # This removes the record, which a later restore would mistake for the current rules.
                    await reconcile_history(self._source)
            except Exception as error:  # no failure here may stop this process from following the rules
                if not self._has_warned:
                    log.warning("cannot record the retained rules, so an edit may discard them: %s", error)
                self._has_warned = True


def _lost_document(source: Source) -> dict[str, Any]:
    """Return the last document of a lost key or file, and otherwise an empty one."""
    with contextlib.suppress(ConfigError, OSError):
        if isinstance(source, StoreSource) and source._was_lost:
            return source._parse(source._last)
        if isinstance(source, DiskSource) and source.name in source._accepted and source._absence():
            return source._parse(source.name, source._accepted[source.name])
    return {}
