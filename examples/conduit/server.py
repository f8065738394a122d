"""Creates the server. Run it with `rpcfw run examples.conduit.server:create`."""

import contextlib
import os
import secrets
from collections.abc import AsyncIterator

from sqlalchemy.ext.asyncio import create_async_engine

from examples.conduit import articles, messages, tables, users
from rpcfw import Reflection, Server, auth, grpc, http, serve


def format_error(failure: http.Failure) -> tuple[int, messages.Errors]:
    problems = [f"{field['loc'][-1]}: {field['msg']}" for field in failure.fields] or [failure.message]
    return 422 if failure.status in (400, 409) else failure.status, {"errors": {"body": problems}}


@contextlib.asynccontextmanager
async def create() -> AsyncIterator[Server]:
    engine = create_async_engine(os.environ.get("CONDUIT_DATABASE", "sqlite+aiosqlite:///conduit.db"))
    secret = os.environ.get("CONDUIT_SECRET") or secrets.token_hex(32)
    tokens = auth.JwtTokens(secret, algorithms=["HS256"], issuer=None, audience=None, scheme="Token")
    login = auth.Login(tokens, rules={Reflection: auth.public})
    services = users.Users(engine, secret), articles.Articles(engine, secret)
    web = http.Http(title="Conduit", rest_only=True, errors=format_error, cors_origins=["http://localhost:*"])
    try:
        async with engine.begin() as connection:
            await connection.run_sync(tables.Base.metadata.create_all)
        yield serve(*services, middleware=[login], protocols=[web, grpc.Grpc()])
    finally:
        await engine.dispose()
