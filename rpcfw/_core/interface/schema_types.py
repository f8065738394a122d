"""The types of schemas, which describe services, methods and types as plain data."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

Schema = Mapping[str, Any]
"""A schema consists of dict, list, str, int, float, bool and None. That of a type has a "kind"."""
Definitions = Mapping[str, Schema]
"""The schemas of classes by name, to which others refer."""
