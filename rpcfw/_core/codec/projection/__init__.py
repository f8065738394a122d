"""Removes fields that are not part of the declared type from a value before it is sent.

Encoders send every field of an object, so a database row that subclasses the declared `User` would leak its password.
To prevent this, each declared type has a filter, called a projection. The projection first checks whether all objects
have exactly their declared classes, which is fast and usually true. Otherwise it converts the value to built-in types
with only the declared fields.
"""

from rpcfw._core.codec.projection.maker import projection_of
from rpcfw._core.codec.projection.projection import Projection, holds_messages, reduced

__all__ = ["Projection", "holds_messages", "projection_of", "reduced"]
