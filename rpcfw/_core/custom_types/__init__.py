"""Types that are sent as another type: registered classes, numpy arrays and types with their own pydantic schema."""

from rpcfw._core.custom_types.arrays import ArrayType, NdArray
from rpcfw._core.custom_types.described import Described, described_of
from rpcfw._core.custom_types.registered import CustomType, custom_of, register_type

__all__ = ["ArrayType", "CustomType", "Described", "NdArray", "custom_of", "described_of", "register_type"]
