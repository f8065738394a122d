"""Answers protobuf's conformance runner, either with protobuf alone or through an rpcfw server.

The server stores a message that arrives in one format, and returns it in the other. Binary messages travel over gRPC,
and JSON over Connect. MESSAGES in the environment is `runtime`, `pb2` or `dataclasses`.
"""

import asyncio
import importlib
import logging
import os
import sys

import grpc
import httpx
import store_pb2
from conformance_pb2 import (
    JSON,
    JSON_IGNORE_UNKNOWN_PARSING_TEST,
    PROTOBUF,
    ConformanceRequest,
    ConformanceResponse,
)
from google.protobuf import json_format
from test_messages_proto3_pb2 import TestAllTypesProto3

import rpcfw
import rpcfw.grpc


class Runtime:
    async def put(self, request):
        if request.HasField("protobuf_payload"):
            self.message = TestAllTypesProto3.FromString(request.protobuf_payload)
        else:
            is_lenient = request.test_category == JSON_IGNORE_UNKNOWN_PARSING_TEST
            self.message = json_format.Parse(request.json_payload, TestAllTypesProto3(), is_lenient)

    async def get(self, as_json):
        return json_format.MessageToJson(self.message) if as_json else self.message.SerializeToString()


class Served:
    def __init__(self, channel, web):
        self.channel, self.web = channel, web

    async def put(self, request):
        if request.HasField("protobuf_payload"):
            await self.channel.unary_unary("/Store/put")(request.protobuf_payload)
        else:
            (await self.web.post("/Store/put", content=request.json_payload)).raise_for_status()

    async def get(self, as_json):
        if as_json:
            return (await self.web.post("/Store/get", content="{}")).raise_for_status().text
        return await self.channel.unary_unary("/Store/get")(b"")


async def answer(store, request):
    if request.message_type == "conformance.FailureSet":
        return {"protobuf_payload": b""}
    is_supported = request.WhichOneof("payload") in (
        "protobuf_payload",
        "json_payload",
    ) and request.requested_output_format in (JSON, PROTOBUF)
    if request.message_type != TestAllTypesProto3.DESCRIPTOR.full_name or not is_supported:
        return {"skipped": "only proto3 in binary and JSON is tested"}
    try:
        await store.put(request)
    except Exception as error:
        return {"parse_error": ascii(error)}
    as_json = request.requested_output_format == JSON
    try:
        return {"json_payload" if as_json else "protobuf_payload": await store.get(as_json)}
    except Exception as error:
        return {"serialize_error": ascii(error)}


async def main(messages):
    module = importlib.import_module("api.store") if messages == "dataclasses" else store_pb2

    class Store(module.Store if messages == "dataclasses" else rpcfw.grpc.interface_of(module)):
        async def put(self, request):
            self.message = request
            return module.Nothing()

        async def get(self, request):
            return self.message

    headers = {"content-type": "application/json", "connect-protocol-version": "1"}
    async with (
        rpcfw.serve(Store(), listen="tcp://127.0.0.1:0", protocols=[rpcfw.grpc.Grpc()]) as server,
        grpc.aio.insecure_channel(address := f"127.0.0.1:{server.endpoint.port}") as channel,
        httpx.AsyncClient(base_url=f"http://{address}", headers=headers, timeout=60, trust_env=False) as web,
    ):
        store = Runtime() if messages == "runtime" else Served(channel, web)
        while size := sys.stdin.buffer.read(4):
            request = ConformanceRequest.FromString(sys.stdin.buffer.read(int.from_bytes(size, "little")))
            reply = ConformanceResponse(**await answer(store, request)).SerializeToString()
            sys.stdout.buffer.write(len(reply).to_bytes(4, "little") + reply)
            sys.stdout.buffer.flush()


logging.disable()
asyncio.run(main(os.environ["MESSAGES"]))
