"""The errors that codecs raise."""

import re


class MessageError(ValueError):
    """Raised when a message does not match its declared type, or a value cannot be serialized.

    The error message includes the field's path and its value.

    Attributes:
        summary: The error message without the value, for recipients that must not see it.
        failure: The exception of a validator that has crashed, for example with KeyError, instead of rejecting input.
    """

    failure: Exception | None = None

    def __init__(self, text: str, summary: str = "") -> None:
        super().__init__(text)
        self.summary = summary or text

    def without_value(self) -> MessageError:
        """Return a copy of this error that does not show the value."""
        return MessageError(self.summary)


class MessageTooLarge(MessageError):
    """Raised for a message that would use too much memory when decoded."""


class PlacedError(MessageError):
    """An error about an invalid field or item inside a value, with a path to it such as ``.items[3]``.

    Args:
        problem: A description of the problem.
        found: A suffix for the message that shows the value.
        path: The path to the part, made of steps such as ``.name`` and ``[3]``.
        failure: The exception of a validator that has crashed. Copies of the error keep it.
    """

    def __init__(
        self, problem: str, found: str = "", path: str = "", failure: Exception | None = None
    ) -> None:
        summary = f"{path.removeprefix('.') or 'the value'}: {problem}"
        super().__init__(summary + found, summary)
        self._parts = problem, found, path
        self.failure = failure

    def within(self, step: str) -> PlacedError:
        """Return a copy of this error with `step` prepended to its path."""
        problem, found, path = self._parts
        return PlacedError(problem, found, step + path, self.failure)

    def after(self, count: int) -> PlacedError:
        """Return a copy of this error with `count` added to the first index of its path, for a slice of a list."""
        problem, found, path = self._parts
        path = re.sub(r"^\[(\d+)", lambda at: f"[{int(at[1]) + count}", path)
        return PlacedError(problem, found, path, self.failure)

    def with_advice(self, advice: str) -> PlacedError:
        """Return a copy of this error whose message ends with `advice`. Its summary stays the same."""
        problem, found, path = self._parts
        return PlacedError(problem, f"{found}; {advice}", path, self.failure)

    def without_value(self) -> PlacedError:
        """Return a copy of this error that does not show the value."""
        problem, _, path = self._parts
        return PlacedError(problem, "", path, self.failure)


def crash(failure: Exception) -> PlacedError:
    """Return the error for a validator that has crashed. Its summary omits the text, which may be internal."""
    return PlacedError(f"a validator failed with {type(failure).__name__}", f": {failure}", failure=failure)


def mismatch(expected: str, value: object) -> PlacedError:
    """Return the error for a value that does not match its declared type."""
    # For a scalar, use msgspec's wording, so that the error is the same whether the sender or the receiver finds it.
    if value is None or type(value) in (bool, int, float, str):
        wire = {"a list": "array", "a dict": "object"}.get(expected, expected)
        return PlacedError(f"expected `{wire}`, got `{'null' if value is None else type(value).__name__}`")
    got = type(value).__name__
    if isinstance(value, tuple | list) and expected.endswith(" values"):
        got += f" of length {len(value)}"
    return PlacedError(f"expected {expected}, got {got}")


def exclusion_advice(owner: str, field: str) -> str:
    """Return the explanation for a reply that lacks an excluded field without a default."""
    return (
        f"results omit {owner}.{field} because it has exclude=True, so give it a default "
        "(NotRequired in a TypedDict), or return a class without the field"
    )


def shown(value: object) -> str:
    """Return the `repr` of a value, shortened for an error message."""
    text = repr(value)
    return text if len(text) <= 60 else f"{text[:57]}..."
