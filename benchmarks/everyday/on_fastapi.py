"""The service in FastAPI. Each route declares its result, so that pydantic writes the JSON."""

import functools
from collections.abc import AsyncIterator
from typing import Annotated, Any

import fastapi

from benchmarks.everyday import asgi, clients
from benchmarks.everyday.orders import (
    DATACLASSES,
    DICTS,
    INTERNAL_ORDERS,
    MODELS,
    ORM_ROWS,
    Order,
    OrderPage,
    OrderRecord,
    OrderRow,
    OrderView,
    checksum,
)
from benchmarks.everyday.subject import EverydaySubject

app = fastapi.FastAPI(openapi_url=None)


async def yield_value() -> AsyncIterator[int]:
    yield 1


@app.get("/models")
async def list_models(limit: int) -> list[Order]:
    return MODELS[:limit]


@app.get("/dataclasses")
async def list_dataclasses(limit: int) -> list[OrderRecord]:
    return DATACLASSES[:limit]


@app.get("/orm", response_model=list[OrderView])
async def list_orm(limit: int) -> list[OrderRow]:
    return ORM_ROWS[:limit]


@app.get("/dicts", response_model=list[Order])
async def list_dicts(limit: int) -> list[dict[str, Any]]:
    return DICTS[:limit]


@app.get("/subclasses")
async def list_subclasses(limit: int) -> list[Order]:
    return INTERNAL_ORDERS[:limit]


@app.get("/envelope")
async def list_envelope(limit: int, value: Annotated[int, fastapi.Depends(yield_value)]) -> dict[str, Any]:
    return {"items": MODELS[:limit]}


@app.get("/page", response_model=OrderPage)
async def list_page(limit: int, value: Annotated[int, fastapi.Depends(yield_value)]) -> dict[str, Any]:
    return {"items": ORM_ROWS[:limit]}


@app.post("/orders")
async def submit(orders: list[Order]) -> int:
    return checksum(orders)


SUBJECT = EverydaySubject(functools.partial(asgi.serve, app), clients.over_http, ("fastapi", "uvicorn"))
