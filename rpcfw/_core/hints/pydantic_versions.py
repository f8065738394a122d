"""The version of pydantic, for the code that makes up for the differences of older versions."""


def is_pydantic_before(major: int, minor: int) -> bool:
    """Return whether the installed pydantic is older than a release. This imports pydantic."""
    from pydantic import VERSION

    return tuple(map(int, VERSION.split(".")[:2])) < (major, minor)
