"""A context manager that read-only registries return from `register()` to reject the registration."""

from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import NoReturn

from rpcfw.errors import Code, RpcError


class RefusedRegistration(AbstractAsyncContextManager[None]):
    """A context manager that raises `RpcError` with `FAILED_PRECONDITION` on entry.

    Attributes:
        message: The error message, which explains where to add the server instead.
    """

    def __init__(self, message: str) -> None:
        self.message = message

    async def __aenter__(self) -> NoReturn:
        raise RpcError(Code.FAILED_PRECONDITION, self.message, executed=False)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Do nothing. This method is never reached, because `__aenter__` always raises an error."""
