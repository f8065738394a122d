"""Pyro5's echo. It has no arrays, so the client converts them to and from bytes."""

import numpy as np

from benchmarks.peers import on_pyro5
from benchmarks.ways.subject import BlockingWays, make_array, make_bytes, port_of


class Client:
    """Echoes of a given size."""

    def __init__(self, address: str) -> None:
        self._link = on_pyro5.PyroLink(port_of(address))
        self.close = self._link.close

    def echo(self, size: int) -> int:
        return len(self._link.echo(make_bytes(size)))

    def echo_array(self, size: int) -> int:
        array = make_array(size)
        return np.frombuffer(self._link.echo(array.tobytes()), array.dtype).nbytes


SUBJECT = BlockingWays(on_pyro5.SUBJECT.serve, Client)
