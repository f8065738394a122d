"""Encodes values, with only the fields that their declared types have.

If a method is declared to return `User` but returns a subclass with a password, the password must not be sent. Encoders
write every field of an object, so each value is checked first:

1. `exact` tests whether all objects have exactly their declared classes. That is fast and usually true, and the value
   is then encoded as it is.
2. Otherwise, `conform` turns dicts, rows and subclasses into instances of the declared classes, and `msgpack` or `json`
   converts the parts that need it.

A reply also passes the `gate`, which repairs its scalars and collections in the same way for every format.
"""
