"""Removes undeclared fields from a value before it is sent.

For example, if a method is declared to return `User` but returns a subclass with a `password` field, the password is
not sent.
"""

# Encoders send every field of an object, so each declared type has a filter, called a projection. The projection first
# checks whether all objects have exactly their declared classes, which is fast and usually true. Otherwise it converts
# the value to built-in types with only the declared fields. The msgpack and protobuf encoders share this step.

from rpcfw._core.codec.projection.maker import projection_of
from rpcfw._core.codec.projection.projection import Projection, Purpose, reduced

__all__ = ["Projection", "Purpose", "projection_of", "reduced"]
