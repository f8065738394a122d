"""The files that a settings class reads itself, through `env_file` and `secrets_dir`.

pydantic-settings reads them again for every version of the settings. If one is damaged, it reads a temporary copy of
the last good contents instead.

If a nested `BaseSettings` class reads JSON from a file in its own `secrets_dir`, emptying that file blocks reloads of
the other settings too. rpcfw logs the cause and keeps the previous configuration. Restore the file's contents.
"""

import contextlib
import os
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from rpcfw.config.keys import names_of, warn_once
from rpcfw.config.source import ConfigError

Contents = dict[str, str | None]
"""The bytes of each file as Latin-1 text, or None for a missing one."""


def last_good(models: Iterable[Any], earlier: Contents) -> Contents:
    """Return the contents of the classes' files. An emptied or truncated file keeps its earlier contents."""
    contents = Contents()
    for model in models:
        env_files = _paths(model, "env_file")
        for path in [*env_files, *_secrets(model)]:
            new, old = _read(path), earlier.get(str(path))
            if new is not None and old and old.strip():
                # An env file is truncated if it is a prefix of its old contents and has lost its final line break.
                is_cut = (
                    path in env_files
                    and old.endswith("\n")
                    and not new.endswith("\n")
                    and old.startswith(new)
                )
                if is_cut or not new.strip():
                    reason = (
                        "empty or truncated, so its previous values are kept; to remove them, delete the file"
                    )
                    warn_once(str(path), "", reason)
                    new = old
            contents[str(path)] = new
    return contents


def check_not_joined(model: Any, contents: Contents) -> None:
    """Raise ConfigError for a byte order mark inside an `env_file`. pydantic-settings would lose the next variable."""
    encoding = model.model_config.get("env_file_encoding") or "utf-8"
    for name in map(str, _paths(model, "env_file")):
        text = (contents.get(name) or "").encode("latin-1").decode(encoding, "ignore")
        if (at := text.find("\N{BYTE ORDER MARK}", 1)) > 0:
            line = text.count("\n", 0, at) + 1
            raise ConfigError(name, "", f"line {line}: replace the byte order mark with a line break")


@contextlib.contextmanager
def substitutes(model: Any, contents: Contents) -> Iterator[dict[str, list[Path]]]:
    """Yield the `env_file` and `secrets_dir` with which a class reads `contents`, or nothing if its files match."""
    env_files, secrets = _paths(model, "env_file"), _secrets(model)
    # Find the files that differ on disk from `contents`. A file without an entry there counts as unchanged.
    changed = [path for path in [*env_files, *secrets] if contents.get(str(path), _read(path)) != _read(path)]
    if not changed:
        yield {}
        return
    with tempfile.TemporaryDirectory() as folder:  # only this user can read it
        # A secret's file name selects its field, so it is kept. An env file gets a name that matches no field.
        copies = {
            path: Path(folder, path.name if path in secrets else f".{at}") for at, path in enumerate(changed)
        }
        for path, copy in copies.items():
            copy.write_bytes((contents[str(path)] or "").encode("latin-1"))
        yield {
            "env_file": [copies.get(path, path) for path in env_files],
            "secrets_dir": [*_paths(model, "secrets_dir"), Path(folder)],
        }


def _paths(model: Any, option: str) -> list[Path]:
    given = model.model_config.get(option) or ()
    return [Path(each).expanduser() for each in ([given] if isinstance(given, str | os.PathLike) else given)]


def _secrets(model: Any) -> list[Path]:
    """Return the files that set a field. A later folder takes precedence."""
    found: dict[str, Path] = {}
    for folder in filter(Path.is_dir, _paths(model, "secrets_dir")):
        names = {key.lower() for name, field in model.model_fields.items() for key in names_of(name, field)}
        names |= {model.model_config.get("env_prefix", "").lower() + name for name in names}
        with contextlib.suppress(OSError):  # pydantic-settings reports it
            found |= {path.name: path for path in folder.iterdir() if path.name.lower() in names}
    return [*found.values()]


def _read(path: Path) -> str | None:
    with contextlib.suppress(OSError):
        return path.read_bytes().decode("latin-1") if path.is_file() else None
    return None
