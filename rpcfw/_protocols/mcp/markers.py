"""The decorator that makes a method a tool."""

import re
from collections.abc import Callable
from typing import Any, Final, overload

from rpcfw._core.interface import MethodSpec, Schema
from rpcfw._core.interface.spec import ContractMarker
from rpcfw.errors import InterfaceError

NAME: Final = re.compile(r"[A-Za-z0-9_.-]{1,128}")
NAME_RULE: Final = "a tool's name must have 1 to 128 ASCII letters, digits, underscores, hyphens or dots"


class ToolMarker(ContractMarker):
    """The options of `tool`."""

    name: str | None
    read_only: bool | None
    destructive: bool | None
    max_items: int
    title: str | None = None
    description: str | None = None
    idempotent: bool | None = None
    open_world: bool | None = None
    _is_enforced = True  # this marker changes how a method is served, instead of only holding data

    def __post_init__(self) -> None:
        if self.name is not None and not (isinstance(self.name, str) and NAME.fullmatch(self.name)):
            raise InterfaceError(f"{self!r}: {NAME_RULE}, got {self.name!r}")
        for option in ("title", "description"):
            if not isinstance(text := getattr(self, option), str | None):
                raise InterfaceError(f"{self!r}: {option} must be a string, got {text!r}")
        for option in ("read_only", "destructive", "idempotent", "open_world"):
            if not isinstance(hint := getattr(self, option), bool | None):
                raise InterfaceError(f"{self!r}: {option} must be True or False, got {hint!r}")
        if self.read_only and self.destructive:
            raise InterfaceError(f"{self!r}: a tool cannot be both read_only and destructive")
        if type(self.max_items) is not int or self.max_items < 1:
            raise InterfaceError(f"{self!r}: max_items must be a positive integer, got {self.max_items!r}")

    def __call__[F: Callable[..., Any]](self, marked: F, /) -> F:
        # Marking a class would also expose the methods of its subclasses and of their other base classes.
        if isinstance(marked, type):
            raise InterfaceError(
                f"{self!r} cannot be applied to the class {marked.__name__}; mark each method"
            )
        return super().__call__(marked)

    def __repr__(self) -> str:
        return "@rpcfw.mcp.tool"

    def _contract(self, method: MethodSpec) -> Schema:
        # Schema files include this entry, so that `rpcfw check` can report changes that break MCP clients.
        return {"tool": {"name": self.name or method.name, "max_items": self.max_items}}


@overload
def tool[F: Callable[..., Any]](function: F, /) -> F: ...
@overload
def tool[F: Callable[..., Any]](
    *,
    name: str | None = None,
    title: str | None = None,
    description: str | None = None,
    read_only: bool | None = None,
    destructive: bool | None = None,
    idempotent: bool | None = None,
    open_world: bool | None = None,
    max_items: int = 1000,
) -> Callable[[F], F]: ...
def tool(  # noqa: PLR0913  # independent options
    function: Any = None,
    /,
    *,
    name: str | None = None,
    title: str | None = None,
    description: str | None = None,
    read_only: bool | None = None,
    destructive: bool | None = None,
    idempotent: bool | None = None,
    open_world: bool | None = None,
    max_items: int = 1000,
) -> Any:
    """Make a method a tool of the server's `Mcp` protocol. Its docstring tells the model what the tool does.

    If the official Python client asks for the progress of a stream, it accepts only 1 MiB by default
    (`max_sse_event_size`). A result counts twice toward that limit, because it is sent as data and as text.

    Clients reject a result whose JSON differs from the declared type, such as NaN in a model or a masked `Secret[int]`.

    An unknown field in an argument is an error. These types read their own input, so they accept any name at any depth:

    - A type with a "before", "wrap" or "plain" validator, or with `SkipValidation`.
    - A pydantic model with an `__init__` other than SQLModel's.
    - A standard dataclass or a TypedDict that uses pydantic's `alias_generator`.
    - A class that was passed to `rpcfw.register_type`.

    Args:
        function: The method.
        name: The name of the tool. Defaults to the name of the method.
        title: The name that clients show to people.
        description: The description for the model. Defaults to the docstring.
        read_only: Whether to tell clients that the tool changes nothing. Defaults to True for a method with a GET route
            or ``@rpcfw.raft.reads``.
        destructive: Whether to tell clients that the tool may delete or overwrite data. By default, they assume so.
        idempotent: Whether to tell clients that repeating a call has no further effect. Defaults to True for a method
            with ``@rpcfw.idempotent``. Unlike that decorator, it does not affect retries.
        open_world: Whether to tell clients that the tool reaches outside systems, as a web search does. By default,
            they assume so.
        max_items: The number of items that a stream may produce. With more, the call fails.

    Example:
        ```python
        @rpcfw.mcp.tool(name="find_products", read_only=True)
        async def search(self, text: str) -> list[Product]: ...
        ```
    """
    if isinstance(function, str):
        raise InterfaceError(f"pass the name of a tool by keyword, as in @rpcfw.mcp.tool(name={function!r})")
    marker = ToolMarker(name, read_only, destructive, max_items, title, description, idempotent, open_world)
    return marker if function is None else marker(function)
