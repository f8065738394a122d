"""Reads and writes the attributes of a service and its classes, without running their descriptors."""

import annotationlib
import contextlib
import inspect
import re
from types import MemberDescriptorType
from typing import Any, NamedTuple

DELETED = object()
"""The value of an attribute that does not exist."""
PYDANTIC_PRIVATE = "__pydantic_private__"
"""The slot in which a pydantic model keeps the dict of its private attributes."""

_INSTANCE, _PRIVATE = -1, -2
_FINAL = re.compile(r"([\w.]*ClassVar\[)?(\w+\.)?Final\b")


class Attribute(NamedTuple):
    """Identifies an attribute. For one of a class, `place` is the index of that class in the service's MRO."""

    name: str
    place: int = _INSTANCE

    @property
    def is_of_class(self) -> bool:
        """Whether a class has the attribute, instead of the instance."""
        return self.place >= 0

    def label(self, served: object) -> str:
        """Return the attribute's name for error messages."""
        return f"{type(served).__qualname__}.{self.name}"

    def as_final(self, value: object) -> str:
        """Return the line that declares the attribute as `Final`."""
        if self.is_of_class:
            return f"{self.name}: Final = ..."
        return f"{self.name}: Final[{type(value).__name__}]"

    def assign(self, served: Any, value: object) -> None:
        """Set the attribute, or remove it if `value` is `DELETED`."""
        if self.is_of_class:
            self._assign_with(type, type(served).__mro__[self.place], value)
        elif self.place == _PRIVATE:
            if getattr(served, PYDANTIC_PRIVATE, None) is None:
                object.__setattr__(served, PYDANTIC_PRIVATE, {})
            self._assign_in(getattr(served, PYDANTIC_PRIVATE), value)
        elif isinstance(
            inspect.getattr_static(type(served), self.name, None), MemberDescriptorType
        ):  # a slot
            self._assign_with(object, served, value)
        else:
            self._assign_in(vars(served), value)  # a descriptor would convert the stored value again

    def _assign_with(self, base: Any, owner: object, value: object) -> None:
        if value is not DELETED:
            base.__setattr__(owner, self.name, value)
            return
        with contextlib.suppress(AttributeError):
            base.__delattr__(owner, self.name)

    def _assign_in(self, values: dict[str, object], value: object) -> None:
        if value is DELETED:
            values.pop(self.name, None)
        else:
            values[self.name] = value


def attributes_of(served: object) -> dict[Attribute, object]:
    """Return the attributes of an instance and its classes, except for methods and other descriptors."""
    own: dict[str, Any] = {}
    state = object.__getstate__(served)
    for part in state if isinstance(state, tuple) else (state,):  # a tuple if the class has slots
        if isinstance(part, dict):
            own.update(part)
    private = own.pop(PYDANTIC_PRIVATE) if own.get(PYDANTIC_PRIVATE) else {}
    values = {Attribute(name): value for name, value in own.items()}
    values |= {Attribute(name, _PRIVATE): value for name, value in private.items()}
    for place, cls in enumerate(type(served).__mro__[:-1]):
        for name, value in vars(cls).copy().items():
            if not name.startswith(("__", "_abc_")) and not hasattr(type(value), "__get__"):
                values[Attribute(name, place)] = value
    return values


def final_names(cls: type) -> set[str]:
    """Return the attributes that a class or one of its bases annotates as `Final`."""
    # As strings, annotations need no names that are only imported for type checkers.
    return {
        name
        for base in cls.__mro__
        for name, text in annotationlib.get_annotations(base, format=annotationlib.Format.STRING).items()
        if _FINAL.match(text)
    }
