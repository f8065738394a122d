"""Types that are sent as another type: registered classes, arrays, protobuf messages and pydantic's custom types."""

from rpcfw._core.custom_types.arrays import ArrayType, NdArray
from rpcfw._core.custom_types.described import Described, described_of
from rpcfw._core.custom_types.messages import MessageType
from rpcfw._core.custom_types.registered import Conversion, CustomType, custom_of, register_type

__all__ = [
    "ArrayType",
    "Conversion",
    "CustomType",
    "Described",
    "MessageType",
    "NdArray",
    "custom_of",
    "described_of",
    "register_type",
]
