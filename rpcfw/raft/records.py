"""Encodes and decodes the records of a journal segment, without I/O."""

# A segment starts with a version line. Each record has a marker, a checksum of the rest of the record, the payload
# length, the number of segment bytes that were synced when it was written, and its kind. All numbers are big-endian.

import json
import re
import struct
import zlib
from dataclasses import dataclass

from rpcfw.raft.core import Configuration, Entry, HardState, Snapshot

VERSION = 1
HEADER = b"raft journal %d\n" % VERSION

_MARKER = b"\xabRec"
_HEAD = struct.Struct(">4sIIQB")
_CHECKED_FROM = 8  # the checksum covers what follows it
_COMMAND = struct.Struct(">IQBQQB")  # the part of a command's record between the checksum and the data
_SECTOR_BYTES = 512
_CRC_POLYNOMIAL = 0xEDB88320
_HARD_STATE, _ENTRY, _SNAPSHOT, _RESTORED = range(1, 5)
_NO_DATA, _DATA, _CONFIGURATION = range(3)
_HAS_VOTED, _IS_RECOVERING = 1, 2
_TERM, _RECOVERY, _INDEX_AND_TERM = struct.Struct(">QB"), struct.Struct(">Q"), struct.Struct(">QQ")
_BEFORE_DATA = _INDEX_AND_TERM.size + 1  # the bytes of an entry's payload that precede its data
_pack_start = struct.Struct(">4sI").pack  # the marker and the checksum


class JournalDamaged(Exception):
    """Raised when synced journal data is missing or corrupt.

    The member must not use this journal, because it may have lost a vote or an acknowledged entry. Delete the member's
    data directory and restart the member. It then fetches the log from the other members before it votes again.
    The only member of a cluster must be restored from a backup, or with `rpcfw raft salvage --force`.
    """


@dataclass(frozen=True, slots=True)
class Restored:
    """A record that resets the log to a snapshot received from the leader."""

    snapshot: Snapshot


Record = HardState | Entry | Snapshot | Restored
"""A journal record. `Snapshot` marks a snapshot taken locally; unlike `Restored`, it does not reset the log."""


def encode(record: Record, synced: int) -> bytes:
    """Encode a record. `synced` is the number of bytes of its segment that are known to be on disk."""
    # Commands are the most frequent records, so pack their headers in one step. `_encode` does not handle them.
    if type(record) is Entry and (data := record.data) is not None and record.configuration is None:
        head = _COMMAND.pack(_BEFORE_DATA + len(data), synced, _ENTRY, record.index, record.term, _DATA)
    else:
        kind, data = _encode(record)
        head = _HEAD.pack(_MARKER, 0, len(data), synced, kind)[_CHECKED_FROM:]
    return _pack_start(_MARKER, zlib.crc32(data, zlib.crc32(head))) + head + data


def decode(segment: bytes, name: str, *, force: bool = False) -> tuple[list[Record], int]:
    """Decode a journal file, and return its complete records and the offset at which they end.

    Any bytes after that offset belong to the last write; see `is_torn`. With `force`, they are not examined.

    Raises:
        JournalDamaged: if the remaining bytes had been synced, or the segment has an unsupported version.
    """
    records: list[Record] = []
    end = 0
    if segment.startswith(HEADER):
        end = len(HEADER)
        while (found := _record_at(segment, end)) is not None:
            kind, payload, _ = found
            records.append(_decode(kind, payload))
            end += _HEAD.size + len(payload)
    elif version := re.match(rb"raft journal (\d+)\n", segment):
        raise JournalDamaged(
            f"journal file {name} has unsupported format version {int(version[1])}; expected version {VERSION}"
        )
    # Look for an intact record after the unreadable bytes. Its synced offset shows whether they had reached the disk.
    at = segment.find(_MARKER, end)
    while at >= 0 and not force:
        if later := _record_at(segment, at):
            _, _, synced = later
            if synced > end:
                raise JournalDamaged(
                    f"journal file {name} is damaged at byte {end}, in data that was already synced to disk"
                )
        at = segment.find(_MARKER, at + 1)
    return records, end


def is_torn(segment: bytes, at: int) -> bool:
    """Return whether a crash explains the unreadable bytes from offset `at`. Otherwise, they are corrupt."""
    # A crash leaves a prefix of a write, in which sectors that were never written read as zeros.
    rest = segment[at:]
    # The number of bytes from `at` to the end of its sector.
    first_sector = _SECTOR_BYTES - at % _SECTOR_BYTES
    if len(rest) < _HEAD.size or not any(rest[:first_sector]):
        return True
    # Offset 0 means that the version line is wrong, although it is neither cut off nor zeroed.
    if not at:
        return False
    marker, checksum, length, synced, kind = _HEAD.unpack_from(rest)
    payload = rest[_HEAD.size :]

    def mismatch(size: int) -> int:
        """Return the bits in which the checksum is wrong if the payload has this size."""
        head = _HEAD.pack(_MARKER, 0, size, synced, kind)
        return int(checksum) ^ zlib.crc32(payload[:size], zlib.crc32(head[_CHECKED_FROM:]))

    # The length field may itself be damaged, so test the checksum with other payload sizes too: up to the end of the
    # file, up to the next marker, and `length` with each of its 32 bits flipped in turn.
    sizes = {length, len(payload), payload.find(_MARKER), *(length ^ 1 << bit for bit in range(32))}
    if any(0 <= size <= len(payload) and not mismatch(size) for size in sizes):
        return False  # the record is complete, and only its marker or length is wrong
    # A hole is a later sector of this record that contains only zeros, as if it had never been written.
    sectors = range(first_sector, min(len(rest), _HEAD.size + length), _SECTOR_BYTES)
    has_hole = any(not any(rest[start : start + _SECTOR_BYTES]) for start in sectors)
    if length > len(payload):
        # The file ends inside the record. A crash explains that, unless these bytes are not a record at all.
        return has_hole or marker == _MARKER
    # A sector of zeros may also be real data. If one flipped bit explains the checksum, the record is corrupt.
    return has_hole and not _is_one_bit(mismatch(length), _HEAD.size + length)


def _is_one_bit(mismatch: int, size: int) -> bool:
    """Return whether one flipped bit, in `size` bytes or in their CRC-32, changes the checksum by `mismatch`."""
    # A CRC is linear, so the effect of a flipped bit depends only on its distance from the end. Each step of the
    # CRC's shift register gives the effect of the preceding bit.
    change = 1 << 31
    for _ in range(32 + 8 * size):
        if change == mismatch:
            return True
        change = change >> 1 ^ (_CRC_POLYNOMIAL if change & 1 else 0)
    return False


def _record_at(segment: bytes, at: int) -> tuple[int, bytes, int] | None:
    """Read the journal record at offset `at`, and return a tuple `(kind, payload, synced_offset)`.

    Returns None if the record is incomplete or corrupt.
    """
    if len(segment) < at + _HEAD.size:
        return None
    marker, checksum, length, synced, kind = _HEAD.unpack_from(segment, at)
    payload = segment[at + _HEAD.size : at + _HEAD.size + length]
    checked = zlib.crc32(payload, zlib.crc32(segment[at + _CHECKED_FROM : at + _HEAD.size]))
    if marker != _MARKER or len(payload) != length or checksum != checked:
        return None
    return kind, payload, synced


def _encode(record: Record) -> tuple[int, bytes]:
    if isinstance(record, Entry):
        place = _INDEX_AND_TERM.pack(record.index, record.term)
        if record.configuration is not None:
            return _ENTRY, place + bytes([_CONFIGURATION]) + _encode_configuration(record.configuration)
        return _ENTRY, place + bytes([_NO_DATA])
    if isinstance(record, HardState):
        flags = 0 if record.vote is None else _HAS_VOTED
        if record.recovery:
            flags |= _IS_RECOVERING
        recovery = _RECOVERY.pack(record.recovery) if record.recovery else b""
        return _HARD_STATE, _TERM.pack(record.term, flags) + recovery + (record.vote or "").encode()
    kind, snapshot = (_RESTORED, record.snapshot) if isinstance(record, Restored) else (_SNAPSHOT, record)
    return kind, _INDEX_AND_TERM.pack(snapshot.index, snapshot.term) + _encode_configuration(
        snapshot.configuration
    )


def _decode(kind: int, payload: bytes) -> Record:
    if kind == _HARD_STATE:
        term, flags = _TERM.unpack_from(payload)
        rest, recovery = payload[_TERM.size :], 0
        if flags & _IS_RECOVERING:
            (recovery,), rest = _RECOVERY.unpack_from(rest), rest[_RECOVERY.size :]
        return HardState(term, rest.decode() if flags & _HAS_VOTED else None, recovery)
    index, term = _INDEX_AND_TERM.unpack_from(payload)
    rest = payload[_INDEX_AND_TERM.size :]
    if kind == _ENTRY:
        if rest[0] == _CONFIGURATION:
            return Entry(index, term, configuration=_decode_configuration(rest[1:]))
        return Entry(index, term, rest[1:] if rest[0] == _DATA else None)
    snapshot = Snapshot(index, term, _decode_configuration(rest))
    return Restored(snapshot) if kind == _RESTORED else snapshot


def _encode_configuration(configuration: Configuration) -> bytes:
    return json.dumps([configuration.voters, configuration.outgoing, configuration.learners]).encode()


def _decode_configuration(text: bytes) -> Configuration:
    voters, outgoing, learners = json.loads(text)
    return Configuration(tuple(voters), tuple(outgoing), tuple(learners))
