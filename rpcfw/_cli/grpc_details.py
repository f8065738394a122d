"""Converts the protobuf details of a gRPC error to readable data."""

from __future__ import annotations

import contextlib
from typing import Any


def readable(details: dict[str, Any]) -> dict[str, Any]:
    """Return an error's details with the standard google.rpc messages decoded. Other messages are unchanged."""
    packed = details.get("grpc_details")
    return {**details, "grpc_details": list(map(_decoded, packed))} if isinstance(packed, list) else details


def _decoded(detail: Any) -> Any:
    with contextlib.suppress(Exception):  # an unknown or invalid message, or protobuf is not installed
        from google.protobuf import json_format
        from google.rpc import error_details_pb2

        name, data = detail
        message = getattr(error_details_pb2, name.removeprefix("google.rpc.")).FromString(data)
        if message.DESCRIPTOR.full_name == name:
            return [name, json_format.MessageToDict(message, preserving_proto_field_name=True)]
    return detail
