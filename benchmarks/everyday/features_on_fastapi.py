"""The service in FastAPI with a session, a timing middleware and a JWT, in the forms that its tutorial teaches."""

import collections
import functools
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Annotated, Any

import fastapi
import jwt
from fastapi.security import OAuth2PasswordBearer
from sqlalchemy.ext.asyncio import AsyncSession

from benchmarks.everyday import asgi, clients, tokens
from benchmarks.everyday.orders import (
    DATACLASSES,
    DICTS,
    MODELS,
    ORM_ROWS,
    Order,
    OrderRecord,
    OrderRow,
    OrderView,
)
from benchmarks.everyday.subject import EverydaySubject

TOTAL_S: collections.defaultdict[str, float] = collections.defaultdict(float)
"""The time spent in each route."""

_bearer_token = OAuth2PasswordBearer(tokenUrl="token")


async def authenticate(token: Annotated[str, fastapi.Depends(_bearer_token)]) -> str:
    """Return the caller's name."""
    try:
        claims = jwt.decode(
            token, tokens.KEY, [tokens.ALGORITHM], issuer=tokens.ISSUER, audience=tokens.AUDIENCE
        )
    except jwt.InvalidTokenError as error:
        raise fastapi.HTTPException(401, headers={"WWW-Authenticate": "Bearer"}) from error
    return claims["sub"]


async def open_session() -> AsyncIterator[AsyncSession]:
    async with AsyncSession() as session:
        yield session


Session = Annotated[AsyncSession, fastapi.Depends(open_session)]
app = fastapi.FastAPI(openapi_url=None, dependencies=[fastapi.Depends(authenticate)])


@app.middleware("http")
async def time_request(
    request: fastapi.Request, call_next: Callable[[fastapi.Request], Awaitable[fastapi.Response]]
) -> fastapi.Response:
    started = time.perf_counter()
    response = await call_next(request)
    TOTAL_S[request.scope["path"]] += time.perf_counter() - started
    return response


@app.get("/models")
async def list_models(limit: int, session: Session) -> list[Order]:
    return MODELS[:limit]


@app.get("/dataclasses")
async def list_dataclasses(limit: int, session: Session) -> list[OrderRecord]:
    return DATACLASSES[:limit]


@app.get("/orm", response_model=list[OrderView])
async def list_orm(limit: int, session: Session) -> list[OrderRow]:
    return ORM_ROWS[:limit]


@app.get("/dicts", response_model=list[Order])
async def list_dicts(limit: int, session: Session) -> list[dict[str, Any]]:
    return DICTS[:limit]


SUBJECT = EverydaySubject(
    functools.partial(asgi.serve, app), clients.over_http, ("fastapi", "uvicorn", "pyjwt")
)
