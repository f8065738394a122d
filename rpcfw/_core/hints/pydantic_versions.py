"""The version of pydantic, and the annotations that older versions do not record."""

import sys
from typing import Any

from rpcfw._core.hints.scope import Scope
from rpcfw._core.hints.written import annotations_of


def is_pydantic_before(major: int, minor: int) -> bool:
    """Return whether pydantic is older than a release. The caller has one of its types, so it is already loaded."""
    version = sys.modules["pydantic"].VERSION
    return tuple(map(int, version.split(".")[:2])) < (major, minor)


def extra_annotation(model: Any) -> object:
    """Return the type of a model's `__pydantic_extra__`, or None if the model does not declare one."""
    if not is_pydantic_before(2, 13):
        info = getattr(model, "__pydantic_extra_info__", None)
        return info.annotation if info else None
    if model.model_config.get("extra") != "allow":
        return None
    unpack = sys.modules["pydantic._internal._model_construction"].unpack_lenient_weakvaluedict
    for base in model.__mro__:
        annotation = annotations_of(base).get("__pydantic_extra__")
        if annotation is None or base.__module__ == "pydantic.main":
            continue
        module_names = getattr(sys.modules.get(base.__module__), "__dict__", {})
        local_names = unpack(getattr(base, "__pydantic_parent_namespace__", None)) or {}
        scope = Scope(base, {**module_names, base.__name__: base}, local_names)
        [(_, resolved)] = scope.resolve({"__pydantic_extra__": annotation})
        return resolved
    return None
