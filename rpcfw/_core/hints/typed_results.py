"""`as_result`, which declares to a type checker that rpcfw converts a value to the method's declared result type."""

from typing import cast


def as_result[T](value: object, /) -> T:  # type: ignore[type-var]  # pyright: ignore[reportInvalidTypeVarUse]
    """Return a value unchanged, with the type that its place requires, such as the method's return type.

    rpcfw converts an ORM row or a dict to the declared model, and reports a value that does not fit. A type checker
    does not know that, so wrap the value in this function.

    Example:
        ```python
        async def get(self, user_id: int) -> UserPublic:
            return rpcfw.as_result(await self.session.get(UserRow, user_id))
        ```
    """
    return cast("T", value)
