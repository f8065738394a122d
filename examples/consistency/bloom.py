"""A Bloom filter: a set that uses a few bits per member and has false positives but no false negatives.

Based on Bloom, "Space/time trade-offs in hash coding with allowable errors" (1970), with the double hashing of Kirsch
and Mitzenmacher, "Less hashing, same performance" (2006).
"""

import hashlib
import math
from collections.abc import Iterator


class BloomFilter:
    """A probabilistic set of strings.

    Members cannot be removed. Adding more members than planned increases the false positive rate.

    Args:
        members: the expected number of members.
        false_positives: the false positive rate at that size, between 0 and 1.
    """

    def __init__(self, members: int, false_positives: float = 0.01) -> None:
        if members < 1 or not 0 < false_positives < 1:
            raise ValueError(f"{members=} must be at least 1, and {false_positives=} between 0 and 1")
        self._size = math.ceil(-members * math.log(false_positives) / math.log(2) ** 2)
        self._probes = max(1, round(self._size / members * math.log(2)))
        self._bits = bytearray(-(-self._size // 8))

    def __len__(self) -> int:
        """Return the size of the filter in bytes."""
        return len(self._bits)

    def add(self, member: str) -> None:
        """Add a member."""
        for bit in self._bits_of(member):
            self._bits[bit // 8] |= 1 << bit % 8

    def __contains__(self, member: str) -> bool:
        return all(self._bits[bit // 8] >> bit % 8 & 1 for bit in self._bits_of(member))

    def _bits_of(self, member: str) -> Iterator[int]:
        digest = hashlib.blake2b(member.encode(), digest_size=16).digest()
        first, step = int.from_bytes(digest[:8], "big"), int.from_bytes(digest[8:], "big") | 1
        return ((first + probe * step) % self._size for probe in range(self._probes))
