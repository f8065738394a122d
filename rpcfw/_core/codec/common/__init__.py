"""The parts that sending and receiving share: errors, the walker, unset fields, and access to pydantic and msgspec."""
