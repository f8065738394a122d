"""Serves a servicer of notes.proto, and connects grpcio's client to it."""

import contextlib

import grpc

import rpcfw
from rpcfw.grpc import Grpc, from_servicer


@contextlib.asynccontextmanager
async def serving(notes, servicer, interceptors=(), **options):
    service = from_servicer(servicer, notes.pb2, interceptors=interceptors)
    async with (
        rpcfw.serve(service, protocols=[Grpc()], **options) as server,
        grpc.aio.insecure_channel(f"127.0.0.1:{server.endpoint.port}") as channel,
    ):
        yield channel
