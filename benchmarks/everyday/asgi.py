"""Runs a FastAPI application in uvicorn, with httptools and without an access log."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import fastapi
import uvicorn

_POLL_S = 0.01


@contextlib.asynccontextmanager
async def serve(app: fastapi.FastAPI) -> AsyncIterator[str]:
    """Serve the application on loopback, and yield its host and port."""
    config = uvicorn.Config(
        app, "127.0.0.1", 0, http="httptools", ws="none", log_level="error", access_log=False
    )
    server = uvicorn.Server(config)
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(server.serve())
        while not server.started:  # noqa: ASYNC110  # uvicorn has no event for this
            await asyncio.sleep(_POLL_S)
        host, port = server.servers[0].sockets[0].getsockname()
        try:
            yield f"{host}:{port}"
        finally:
            server.should_exit = True
