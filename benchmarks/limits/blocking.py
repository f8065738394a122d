"""Payloads of 1 MiB over blocking sockets, without an event loop, into memory that exists already."""

import socket
import threading
from collections.abc import Callable

from benchmarks.drive import keep_threads_busy
from benchmarks.subject import LARGE_BYTES, Sample, Subject, Task, Workload

_DOWNLOAD, _UPLOAD, _ECHO = b"d", b"u", b"e"
_RECEIVED = LARGE_BYTES.to_bytes(8, "little")


class Blocking(Subject):
    """A thread for each connection."""

    name = "blocking sockets"
    workloads = frozenset({Workload.DOWNLOAD, Workload.UPLOAD, Workload.LARGE_ECHO})
    setting = "recv_into a buffer that is reused, sendall"

    def serve(self, ready: Callable[[str], None]) -> None:
        listener = socket.create_server(("127.0.0.1", 0))
        ready(str(listener.getsockname()[1]))
        while True:
            connection, _ = listener.accept()
            threading.Thread(target=_answer, args=(connection,), daemon=True).start()

    def measure(self, address: str, task: Task) -> Sample:
        buffer, payload = memoryview(bytearray(LARGE_BYTES)), bytes(LARGE_BYTES)
        received = memoryview(bytearray(len(_RECEIVED)))
        with socket.create_connection(("127.0.0.1", int(address))) as connection:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

            def download() -> None:
                connection.sendall(_DOWNLOAD)
                _fill(connection, buffer)

            def upload() -> None:
                connection.sendall(_UPLOAD)
                connection.sendall(payload)
                _fill(connection, received)

            def echo() -> None:
                connection.sendall(_ECHO)
                connection.sendall(buffer)
                _fill(connection, buffer)

            calls = {Workload.DOWNLOAD: download, Workload.UPLOAD: upload, Workload.LARGE_ECHO: echo}
            return keep_threads_busy([calls[task.workload]], task.seconds)


def _answer(connection: socket.socket) -> None:
    buffer, payload = memoryview(bytearray(LARGE_BYTES)), bytes(LARGE_BYTES)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    with connection:
        while asked := connection.recv(1):
            if asked == _DOWNLOAD:
                connection.sendall(payload)
            else:
                _fill(connection, buffer)
                connection.sendall(buffer if asked == _ECHO else _RECEIVED)


def _fill(connection: socket.socket, buffer: memoryview) -> None:
    """Fill the buffer. Raises ConnectionError if the peer closes the connection before that."""
    at = 0
    while at < len(buffer):
        count = connection.recv_into(buffer[at:])
        if not count:
            raise ConnectionError(f"the connection ended after {at:,} of {len(buffer):,} bytes")
        at += count


SUBJECT = Blocking()
