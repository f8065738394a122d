"""A passing shortage of file descriptors."""

import contextlib


@contextlib.contextmanager
def no_free_descriptors():
    """Make every attempt of this process to open a file fail. Only POSIX has such a limit."""
    import resource

    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
