"""Reads and replaces annotations without resolving them.

Python evaluates annotations on first access, which raises NameError for a name that is defined later or only
imported under `if TYPE_CHECKING:`. Use these functions instead of `__annotations__` and `inspect.signature`.
"""

from __future__ import annotations

import inspect
from annotationlib import Format, get_annotations
from collections.abc import Callable
from typing import Any


def annotations_of(owner: Any) -> dict[str, Any]:
    """Return the annotations of a function or class, excluding inherited ones.

    Undefined names are returned as forward references.
    """
    annotations = get_annotations(owner, format=Format.FORWARDREF)
    if annotations or not inspect.isroutine(owner):
        return annotations
    if (wrapped := getattr(owner, "__wrapped__", None)) is not None:
        # `functools.wraps` copies `__annotate__` instead of `__annotations__`. If code has assigned the wrapped
        # function's `__annotations__` directly, the wrapper therefore has no annotations.
        return annotations_of(wrapped)
    return annotations


def set_annotations(cls: type, annotations: dict[str, Any]) -> None:
    """Replace the annotations of a class that rpcfw created."""
    cls.__annotations__ = annotations
    # Subclasses of a TypedDict get its fields from this function.
    cls.__annotate__ = lambda _format: dict(annotations)


def signature_of(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return the signature of a callable. Unknown names in its annotations become forward references."""
    return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)
