"""RPyC's streams, which are remote iterators that the reader pulls in batches."""

from collections.abc import Callable, Iterator
from typing import Any

import rpyc
from rpyc.utils.helpers import buffiter

from benchmarks.peers import on_rpyc
from benchmarks.ways.subject import BlockingWays, count_items, make_items


def _pull(items: Any) -> Iterator[bytes]:
    return buffiter(items, on_rpyc.PULL, on_rpyc.PULL)


class Streams(rpyc.Service):
    """The service."""

    def exposed_download(self, count: int, size: int) -> Iterator[bytes]:
        return make_items(count, size)

    def exposed_upload(self, items: Any) -> int:
        return count_items(_pull(items))

    def exposed_relay(self, items: Any) -> Iterator[bytes]:
        return _pull(items)


class Client:
    """The calls of `Streams`."""

    def __init__(self, address: str) -> None:
        link = on_rpyc.RpycLink(int(address))
        self._remote = link.remote
        self.close = link.close

    def download(self, count: int, size: int) -> int:
        return count_items(_pull(self._remote("download")(count, size)))

    def upload(self, count: int, size: int) -> int:
        return self._remote("upload")(make_items(count, size))

    def relay(self, count: int, size: int) -> int:
        return count_items(_pull(self._remote("relay")(make_items(count, size))))


def _serve(ready: Callable[[str], None]) -> None:
    on_rpyc.listen(Streams(), lambda port: ready(str(port)))


SUBJECT = BlockingWays(_serve, Client)
