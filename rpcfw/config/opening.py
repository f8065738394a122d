"""Opens a configuration source from a path or URL. A store's module is only imported when it is used."""

import importlib
import os
import re

from rpcfw._core.endpoint import without_password
from rpcfw.config.files import DiskSource
from rpcfw.config.source import ConfigError, Source

_STORES = {
    "etcd": ("etcd", "EtcdSource"),
    "redis": ("redis", "RedisSource"),
    "rediss": ("redis", "RedisSource"),
    "zookeeper": ("zookeeper", "ZooKeeperSource"),
}


def open_source(location: str | os.PathLike[str]) -> Source:
    """Return the source for a file, a folder, or an etcd, Redis or ZooKeeper URL. This does no I/O.

    Raises:
        ConfigError: The URL is invalid, or its store requires a package that is not installed.
    """
    text = os.fspath(location)
    scheme, is_url, _ = text.partition("://")
    if not text:
        raise ConfigError("", "", "the configuration source is empty; pass a file, a folder or a URL")
    if not is_url:
        return DiskSource(text)
    # Detect user:password@ with an unescaped /, ? or # in the password. A URL parser would end the host there, and
    # error messages would then show the password. The lookahead excludes host:port.
    if re.search(r"://[^/?#@:\[]*:(?!\d+[/,])[^@]*[/?#].*@", text):
        raise ConfigError(f"{scheme}://...", "", "in the password, write / as %2F, ? as %3F and # as %23")
    name = without_password(text)
    if scheme.lower() not in _STORES:
        raise ConfigError(name, "", f"unknown scheme; use a path, or one of {', '.join(_STORES)}")
    module, kind = _STORES[scheme.lower()]
    try:
        source_class = getattr(importlib.import_module(f"rpcfw.config.stores.{module}"), kind)
        source: Source = source_class.from_url(text)
    except ImportError as error:
        raise ConfigError(name, "", f"{error.name} is missing; run pip install 'rpcfw[{module}]'") from error
    return source
