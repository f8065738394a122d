"""The error that ends a comparison without a result."""


class ComparisonError(Exception):
    """The comparison cannot run or continue. The message says why, and is shown without a traceback."""
