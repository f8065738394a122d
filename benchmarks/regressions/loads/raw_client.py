"""A gRPC client on plain h2, for windows and frame sizes that rpcfw's own client never uses."""

import socket
from collections.abc import Iterable

import h2.connection
import h2.events
from google.protobuf.message import Message
from google.protobuf.wrappers_pb2 import BytesValue, Int64Value
from h2.settings import SettingCodes

from benchmarks.regressions.loads.grid import HUGE_WINDOW, Peer
from benchmarks.regressions.loads.server import SERVICE
from benchmarks.regressions.loads.traffic import Traffic

_RESTRICTED_EVENTS = 2000
"""After this many events, the client opens its windows, so that its calls can end."""
_READ_BYTES = 1 << 18


class RawClient:
    """All calls of a load on one connection. A slow consumer refills only the connection's window."""

    def __init__(self, traffic: Traffic, peer: Peer) -> None:
        self._traffic = traffic
        self._frame_bytes = peer.frame_bytes
        self._stream_window = peer.stream_window
        self._connection_window = peer.connection_window
        self._is_sending = traffic.load.kind in ("request", "upload")
        self._events = 0
        self._connection = h2.connection.H2Connection()
        request, self._expected_reply = self._bodies()
        stream_ids = range(1, 2 * traffic.load.concurrency, 2)
        self._unsent = dict.fromkeys(stream_ids, request)
        self._received_bytes = dict.fromkeys(stream_ids, 0)  # has only the streams that are still open

    def run(self) -> None:
        """Make the calls, between two checkpoints."""
        self._open_streams()
        with socket.create_connection(("127.0.0.1", self._traffic.port.value)) as link:
            link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._traffic.checkpoint()
            while self._received_bytes:
                self._send_requests()
                self._update_windows()
                link.sendall(self._connection.data_to_send())
                data = link.recv(_READ_BYTES)
                if not data:
                    self._traffic.record_error(ConnectionError("the server closed the connection"))
                    break
                for event in self._connection.receive_data(data):
                    self._handle(event)
            self._traffic.checkpoint()

    def _bodies(self) -> tuple[bytes, bytes]:
        """Return the body of each request, and that of its reply."""
        messages = self._traffic.messages[: self._traffic.items]
        data = _framed(BytesValue(value=message) for message in messages)
        if self._is_sending:
            total_bytes = sum(map(len, messages))
            return data, _framed([Int64Value(value=total_bytes)])
        return _framed([Int64Value(value=0)]), data

    def _open_streams(self) -> None:
        headers = [
            (":method", "POST"),
            (":scheme", "http"),
            (":authority", "localhost"),
            (":path", f"/{SERVICE}/{self._traffic.load.kind.title()}"),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
        ]
        self._connection.initiate_connection()
        self._connection.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: self._stream_window})
        for stream_id in self._unsent:
            self._connection.send_headers(stream_id, headers)

    def _send_requests(self) -> None:
        for stream_id in self._received_bytes:
            while unsent := self._unsent[stream_id]:
                room = min(self._frame_bytes, self._connection.local_flow_control_window(stream_id))
                if not room:
                    break
                self._unsent[stream_id] = unsent[room:]
                self._connection.send_data(stream_id, unsent[:room], end_stream=len(unsent) <= room)

    def _update_windows(self) -> None:
        if self._events < _RESTRICTED_EVENTS and not self._is_sending:
            self._connection.ping(bytes(8))  # so that something arrives even if no window is open
        elif min(self._stream_window, self._connection_window) < HUGE_WINDOW:
            self._stream_window = HUGE_WINDOW
            self._connection_window = HUGE_WINDOW
            self._connection.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: HUGE_WINDOW})
        remaining = self._connection.inbound_flow_control_window
        if remaining <= self._connection_window // 2:
            self._connection.increment_flow_control_window(self._connection_window - remaining)

    def _handle(self, event: h2.events.Event) -> None:
        self._events += 1
        if isinstance(event, h2.events.DataReceived) and event.data:
            self._receive(event.stream_id, event.data)
        elif isinstance(event, h2.events.StreamEnded | h2.events.StreamReset):
            received_bytes = self._received_bytes.pop(event.stream_id, None)
            if received_bytes == len(self._expected_reply):
                self._traffic.completed.value += 1

    def _receive(self, stream_id: int, data: bytes) -> None:
        if not self._expected_reply.startswith(data, self._received_bytes[stream_id]):
            self._traffic.corrupt.value += 1
        self._received_bytes[stream_id] += len(data)
        if self._traffic.load.consumer == "prompt" and self._stream_window < HUGE_WINDOW:
            self._connection.increment_flow_control_window(len(data), stream_id)


def _framed(messages: Iterable[Message]) -> bytes:
    """Return the messages, each after gRPC's five-byte prefix."""
    return b"".join(message.ByteSize().to_bytes(5) + message.SerializeToString() for message in messages)
