"""Limits how deeply a msgpack message may be nested.

msgspec only stops at the end of the C stack, after tens of thousands of levels. Many operations on such a value, such
as `repr`, take a time that grows with the square of its depth.
"""

import msgpack

from rpcfw._core.codec.common.functions import Buffer, Convert
from rpcfw._core.speedups.choice import records

MAX_DEPTH = 1024
"""The number of levels that fit on the stack of the msgpack library's parser."""


def guarding_depth(decode: Convert) -> Convert:
    """Wrap a decoder so that it raises RecursionError for a message with more than `MAX_DEPTH` levels."""

    def decode_shallow(data: Buffer) -> object:
        if len(data) > MAX_DEPTH and is_too_deep(data):
            raise RecursionError(f"the message has more than {MAX_DEPTH:,} levels")
        return decode(data)

    return decode_shallow


def _overflows_parser(data: Buffer) -> bool:
    parser = msgpack.Unpacker(max_buffer_size=len(data))
    parser.feed(data)
    try:
        parser.skip()
    except (ValueError, msgpack.UnpackException) as error:  # the decoder reports a malformed message
        return isinstance(error, msgpack.StackError)
    return False


is_too_deep = records.is_too_deep if records else _overflows_parser
"""Returns whether a message has more than `MAX_DEPTH` levels."""
