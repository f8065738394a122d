"""Custom error responses, for ``Http(errors=...)``."""
