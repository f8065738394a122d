"""The decorator that makes a method a tool."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, Final, TypeVar, overload

from rpcfw._core.interface import Marker
from rpcfw.errors import InterfaceError

F = TypeVar("F", bound=Callable[..., Any])

NAME: Final = re.compile(r"[A-Za-z0-9_.-]{1,128}")
NAME_RULE: Final = "a tool's name must have 1 to 128 ASCII letters, digits, underscores, hyphens or dots"


class ToolMarker(Marker):
    """The options of `tool`."""

    name: str | None
    read_only: bool | None
    destructive: bool | None
    max_items: int
    _is_enforced = True

    def __post_init__(self) -> None:
        if self.name is not None and not (isinstance(self.name, str) and NAME.fullmatch(self.name)):
            raise InterfaceError(f"{self!r}: {NAME_RULE}, got {self.name!r}")
        for hint in (self.read_only, self.destructive):
            if not isinstance(hint, bool | None):
                raise InterfaceError(
                    f"{self!r}: read_only and destructive must be True or False, got {hint!r}"
                )
        if self.read_only and self.destructive:
            raise InterfaceError(f"{self!r}: a tool cannot be both read_only and destructive")
        if type(self.max_items) is not int or self.max_items < 1:
            raise InterfaceError(f"{self!r}: max_items must be a positive integer, got {self.max_items!r}")

    def __call__(self, marked: F, /) -> F:
        # It would also expose the methods of subclasses and of other base classes.
        if isinstance(marked, type):
            raise InterfaceError(
                f"{self!r} cannot be applied to the class {marked.__name__}; mark each method"
            )
        return super().__call__(marked)

    def __repr__(self) -> str:
        return "@rpcfw.mcp.tool"


@overload
def tool(function: F, /) -> F: ...
@overload
def tool(
    *,
    name: str | None = None,
    read_only: bool | None = None,
    destructive: bool | None = None,
    max_items: int = 1000,
) -> Callable[[F], F]: ...
def tool(
    function: Any = None,
    /,
    *,
    name: str | None = None,
    read_only: bool | None = None,
    destructive: bool | None = None,
    max_items: int = 1000,
) -> Any:
    """Make a method a tool of the server's `Mcp` protocol. Its docstring tells the model what the tool does.

    Args:
        function: The method.
        name: The name of the tool. Defaults to the name of the method.
        read_only: Whether to tell clients that the tool changes nothing. Defaults to True for a method with a GET route
            or ``@rpcfw.raft.reads``.
        destructive: Whether to tell clients that the tool may delete or overwrite data. By default, they assume so.
        max_items: The number of items that a stream may produce. With more, the call fails.

    Example:
        ```python
        @rpcfw.mcp.tool(name="find_products", read_only=True)
        async def search(self, text: str) -> list[Product]: ...
        ```
    """
    if isinstance(function, str):
        raise InterfaceError(f"pass the name of a tool by keyword, as in @rpcfw.mcp.tool(name={function!r})")
    marker = ToolMarker(name, read_only, destructive, max_items)
    return marker if function is None else marker(function)
