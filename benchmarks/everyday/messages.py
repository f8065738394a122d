"""The generated protobuf classes, and the conversions that a user of grpcio writes for them.

Nested messages and maps are filled in place, as in protobuf's tutorial. Passing them to a constructor is slower.
"""

import importlib
from collections.abc import Iterable
from datetime import UTC
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID

from benchmarks.everyday.orders import Customer, Order, OrderRecord, OrderRow
from benchmarks.peers.schemas import generated

with generated("python", "grpc_python", schema=Path(__file__).with_name("orders.proto")):
    orders_pb2: Any = importlib.import_module("everyday.orders_pb2")
    orders_pb2_grpc: Any = importlib.import_module("everyday.orders_pb2_grpc")


def from_objects(orders: Iterable[Order | OrderRecord | OrderRow]) -> orders_pb2.OrderList:
    """Copy the attributes of the orders into a message."""
    message = orders_pb2.OrderList()
    for order in orders:
        added = message.orders.add(
            id=order.id,
            reference=str(order.reference),
            status=order.status,
            total=str(order.total),
            weight_kg=order.weight_kg,
            is_paid=order.is_paid,
            note=order.note,
        )
        added.created_at.FromDatetime(order.created_at)
        source = order.customer
        customer = added.customer
        customer.id = source.id
        customer.name = source.name
        customer.email = source.email
        labels = added.labels
        for name, value in order.labels.items():
            labels[name] = value
    return message


def from_dicts(orders: Iterable[dict[str, Any]]) -> orders_pb2.OrderList:
    """Copy the entries of the orders into a message."""
    message = orders_pb2.OrderList()
    for order in orders:
        added = message.orders.add(
            id=order["id"],
            reference=str(order["reference"]),
            status=order["status"],
            total=str(order["total"]),
            weight_kg=order["weight_kg"],
            is_paid=order["is_paid"],
            note=order["note"],
        )
        added.created_at.FromDatetime(order["created_at"])
        source = order["customer"]
        customer = added.customer
        customer.id = source["id"]
        customer.name = source["name"]
        customer.email = source["email"]
        labels = added.labels
        for name, value in order["labels"].items():
            labels[name] = value
    return message


def checksum(message: orders_pb2.OrderList) -> int:
    """Return `orders.checksum` for a message. It parses the UUID, Decimal and datetime, but builds no model."""
    total = 0
    for order in message.orders:
        total += order.id
        total += UUID(order.reference).node
        total += len(order.status)
        total += int(Decimal(order.total) * 100)
        total += int(order.weight_kg * 1000)
        total += order.is_paid
        total += order.created_at.ToDatetime(UTC).microsecond
        customer = order.customer
        total += customer.id + len(customer.name) + len(customer.email)
        for name, value in order.labels.items():
            total += len(name) + len(value)
        if order.HasField("note"):
            total += len(order.note)
    return total


def to_model(order: orders_pb2.Order) -> Order:
    """Convert a message to a model, so that the client can check it."""
    return Order(
        id=order.id,
        reference=UUID(order.reference),
        status=order.status,
        total=Decimal(order.total),
        weight_kg=order.weight_kg,
        is_paid=order.is_paid,
        created_at=order.created_at.ToDatetime(UTC),
        customer=Customer(id=order.customer.id, name=order.customer.name, email=order.customer.email),
        labels=dict(order.labels),
        note=order.note if order.HasField("note") else None,
    )
