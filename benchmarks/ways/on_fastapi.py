"""FastAPI's large result. As in rpcfw, the client turns the reply into models."""

import functools

import aiohttp
import fastapi
import pydantic

from benchmarks.everyday import asgi
from benchmarks.ways.subject import AsyncWays, Row, make_rows

_ROWS = pydantic.TypeAdapter(list[Row])

app = fastapi.FastAPI(openapi_url=None)


@app.get("/rows")
async def rows(count: int) -> list[Row]:
    return make_rows(count)


class Client:
    """The call of `rows`."""

    def __init__(self, address: str) -> None:
        self._session = aiohttp.ClientSession(f"http://{address}", raise_for_status=True)
        self.aclose = self._session.close

    async def rows(self, count: int) -> int:
        async with self._session.get(f"/rows?count={count}") as reply:
            return len(_ROWS.validate_json(await reply.read()))


SUBJECT = AsyncWays(functools.partial(asgi.serve, app), Client)
