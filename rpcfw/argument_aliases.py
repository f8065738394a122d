"""Older names of arguments, by which programs may still give them. docs/renamed.md lists all older names."""

from __future__ import annotations

import functools
import inspect
import operator
from collections.abc import Callable
from typing import Any, TypeVar

T = TypeVar("T")


def older_names(**names: str) -> Callable[[type[T]], type[T]]:
    """Decorate a class so that arguments can be given by older names: ``older_names(misses="max_missed_heartbeats")``.

    It stands above `dataclasses.dataclass`. There, the older name of a field also reads it, and `dataclasses.replace`
    takes it. Type checkers do not see this: the class declares the older names for them. To give an argument by both
    names raises TypeError.
    """

    def decorate(cls: Any) -> Any:
        init = cls.__init__
        signature = inspect.signature(init)
        parameters = dict(signature.parameters)
        places = {name: place for place, name in enumerate(parameters)}
        fields = {name for name, field in vars(cls).get("__dataclass_fields__", {}).items() if field.init}

        @functools.wraps(init)
        def __init__(self: Any, *args: Any, **kwargs: Any) -> None:
            is_replacing = bool(fields) and fields <= kwargs.keys()  # as `dataclasses.replace` gives them
            for older, name in names.items():
                if older not in kwargs:
                    continue
                if places[name] <= len(args) or (name in kwargs and not is_replacing):
                    raise TypeError(
                        f"{cls.__name__}() got {name} and {older}={kwargs[older]!r}, which is its older name: "
                        f"leave {older} out"
                    )
                kwargs[name] = kwargs.pop(older)
            init(self, *args, **kwargs)

        for older, name in names.items():
            parameters[older] = parameters[name].replace(name=older, kind=inspect.Parameter.KEYWORD_ONLY)
            if name in fields:
                setattr(cls, older, property(operator.attrgetter(name), doc=f"The older name of `{name}`."))
        __init__.__signature__ = signature.replace(parameters=[*parameters.values()])  # type: ignore[attr-defined]
        cls.__init__ = __init__
        return cls

    return decorate
