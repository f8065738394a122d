"""The path of an operation, and the parameters in it."""

from collections.abc import Sequence
from typing import Any, Final

from rpcfw._core.interface import Parameter
from rpcfw._core.interface.http_mapping import PARAMETER

_MAX_PLAIN_DIGITS: Final = 18
"""The length up to which an integer always fits in 64 bits."""


class PathTemplate:
    """A path with parameters.

    Attributes:
        template: The path, such as ``/orders/{order_id}``.
        parameters: The parameters, in the order in which they appear.
        is_plain: Whether they are all unconstrained strings and integers.
    """

    def __init__(self, template: str, parameters: Sequence[Parameter] = ()) -> None:
        self.template = template
        self.parameters = tuple(parameters)
        self._types = [each.type for each in parameters]
        self.is_plain = all(each in (int, str) for each in self._types)

    @property
    def documented(self) -> str:
        """The template as OpenAPI writes it, which is without ``:path``."""
        return PARAMETER.sub(r"{\1}", self.template)

    def plain_values(self, texts: Sequence[str]) -> tuple[Any, ...]:
        """Convert the values without a decoder, if `is_plain` is true. Return `()` if a value needs validation."""
        values: tuple[Any, ...] = ()
        for declared, text in zip(self._types, texts):  # noqa: B905  # `strict` is slow
            if declared is int and not (text.isascii() and text.isdigit() and len(text) <= _MAX_PLAIN_DIGITS):
                return ()
            values += (declared(text),)
        return values
