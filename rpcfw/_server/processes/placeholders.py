"""Stand-ins for the parts of a service that a pool process cannot use.

They only raise an error when they are used, because the methods that run in the pool may never need them.
"""

from typing import NoReturn


def unpicklable(attribute: str, cause: str) -> str:
    """Return the error message for an attribute that cannot be pickled or unpickled."""
    return (
        f"{attribute} cannot be pickled, so it is unavailable in worker processes ({cause}); create it in an "
        "@rpcfw.on_process_start method, define __getstate__ and __setstate__, or use @rpcfw.in_thread. If processes "
        "do not need the server's later changes to it, annotate it as Final in the class"
    )


class Unavailable:
    """Replaces an attribute that a pool process cannot receive. Using it raises TypeError with `message`."""

    def __init__(self, message: str) -> None:
        self.__message = message

    def _fail(self, *args: object, **kwargs: object) -> NoReturn:
        raise TypeError(self.__message)

    __getattr__ = __call__ = __bool__ = __eq__ = __hash__ = __str__ = _fail
    __len__ = __iter__ = __next__ = __contains__ = __getitem__ = __setitem__ = _fail
    __enter__ = __exit__ = __aenter__ = __aexit__ = _fail


class CopiedGenerator:
    """Replaces a random number generator, whose copies would repeat each other. Drawing from it raises TypeError.

    An object that only holds it keeps working, even if it checks the generator's class or stores one of its methods.

    Args:
        kind: The class of the generator.
        attribute: The attribute of the service that is or holds the generator.
    """

    def __init__(self, kind: type, attribute: str) -> None:
        self.__kind = kind
        self.__attribute = attribute

    @property  # type: ignore[misc]  # read-only, unlike the attribute of `object`
    def __class__(self) -> type:  # pyright: ignore[reportIncompatibleMethodOverride]
        return self.__kind

    def __getattr__(self, name: str) -> object:
        if not hasattr(self.__kind, name):  # libraries probe their arguments with `hasattr`
            raise AttributeError(f"{name!r} is unavailable: {self.__explain()}")
        if not callable(getattr(self.__kind, name)):  # such as `bit_generator`, from which others could draw
            self.__fail()
        return self.__fail

    def __reduce__(self) -> tuple[object, ...]:
        return CopiedGenerator, (self.__kind, self.__attribute)

    def __repr__(self) -> str:
        # Compiled code, such as `default_rng`, does not read `__class__`. It rejects this object and quotes this text.
        return f"<{self.__explain()}>"

    def __fail(self, *args: object, **kwargs: object) -> NoReturn:
        raise TypeError(self.__explain())

    def __explain(self) -> str:
        return (
            f"the {self.__kind.__name__} in {self.__attribute} is not copied to worker processes, because they would "
            "all draw the same random numbers; create the generator, or the object that holds it, in an "
            "@rpcfw.on_process_start method"
        )
