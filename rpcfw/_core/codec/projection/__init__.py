"""Projections: reduce a value to what its declared type allows to be sent.

Encoders send all fields of an object. If a database row derives from the declared `User`, that would include its
password. So each declared type has a projection. It first checks whether all objects are exactly of the declared
classes, which is fast and usually the case. Otherwise the value is reduced to plain values with the declared fields.
"""

from rpcfw._core.codec.projection.maker import projection_of
from rpcfw._core.codec.projection.projection import Projection, holds_messages, reduced

__all__ = ["Projection", "holds_messages", "projection_of", "reduced"]
