"""The JSON calls in BlackSheep, as application factories for granian.

The handlers decode and encode the bodies themselves, because BlackSheep's own JSON functions go through `str` and
dicts, which is slower.
"""

# BlackSheep may be missing.
# mypy: disable-error-code="import-not-found, untyped-decorator"

import asyncio
import gc
from collections.abc import Callable, Sequence
from typing import Any

import msgspec
from blacksheep import Application, Content, Request, Response

from benchmarks import json_calls
from benchmarks.peers import structs
from benchmarks.peers.on_fastapi import Order


def with_structs() -> Application:
    decoder = msgspec.json.Decoder(structs.Query)
    return _application(structs.ORDERS, decoder.decode, msgspec.json.Encoder().encode)


def with_pydantic() -> Application:
    decode = json_calls.Query.__pydantic_validator__.validate_json
    return _application(json_calls.ORDERS, decode, Order.__pydantic_serializer__.to_json)


def _application(
    orders: Sequence[object], decode: Callable[[Any], Any], encode: Callable[[Any], bytes]
) -> Application:
    app = Application()

    @app.router.get("/orders/{number}")
    async def get_order(number: int) -> Response:
        return Response(200, None, Content(b"application/json", encode(orders[number])))

    @app.router.post("/find")
    async def find_order(request: Request) -> Response:
        query = decode(await request.read())
        return Response(200, None, Content(b"application/json", encode(orders[query.number])))

    @app.router.get("/waiting/orders/{number}")
    async def get_order_waiting(number: int) -> Response:
        await asyncio.sleep(0)
        return Response(200, None, Content(b"application/json", encode(orders[number])))

    @app.router.post("/waiting/find")
    async def find_order_waiting(request: Request) -> Response:
        query = decode(await request.read())
        await asyncio.sleep(0)
        return Response(200, None, Content(b"application/json", encode(orders[query.number])))

    gc.freeze()
    return app
