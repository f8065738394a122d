"""Today's HTTP and gRPC servers and clients exchange the same messages as those of a release."""

from __future__ import annotations

import base64
import functools
import gzip
import json
import re
import urllib.parse
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.rpc import status_pb2

from tests.released import web
from tests.released.conversation import unpack
from tests.released.releases import RELEASES
from tests.released.web import Message

WITH_WEB = [release for release in RELEASES if (release / "web").exists()]


def read(release: Path, name: str) -> Any:
    return json.loads((release / "web" / name).read_bytes())


def cases(name: str) -> list[Any]:
    return [
        pytest.param(release, case, recorded, id=f"{release.name}-{case}")
        for release in WITH_WEB
        for case, recorded in read(release, name).items()
    ]


def assert_same(now: Message, before: Message) -> None:
    """Compare two normalized messages. A later version may add headers."""
    assert now | {"headers": {name: now["headers"].get(name) for name in before["headers"]}} == before


# ------------------------------------------------------------------------------------------------ HTTP


def normalize_json(release: Path, text: str) -> str:
    """Return JSON with sorted keys and without rpcfw's own error messages. Unlike `==`, it keeps 1 and 1.0 apart."""

    def drop_message(value: dict[str, Any]) -> dict[str, Any]:
        if "code" in value and "message" in value and value["message"] not in own:
            return value | {"message": type(value["message"]).__name__}
        return value

    own = web.calls_of(release).OWN_ERROR_MESSAGES
    return json.dumps(json.loads(text, object_hook=drop_message), sort_keys=True)


def normalize_http(release: Path, response: Message) -> Message:
    body: Any = web.body_of(response)
    match response["headers"].get("content-type"):
        case "application/json":
            body = normalize_json(release, body.decode())
        case "application/x-ndjson" | "text/event-stream":
            body = re.sub(r"\{.*\}", lambda found: normalize_json(release, found[0]), body.decode())
        case "application/msgpack":
            body = unpack(body)
    return {"status": response["status"], "headers": response["headers"], "body": body}


@pytest.mark.slow_cases
@pytest.mark.parametrize(("release", "case", "recorded"), cases("http.json"))
async def test_an_http_request_gets_the_recorded_response(
    release: Path, case: str, recorded: Message
) -> None:
    async with web.serve(release) as server:
        response = await web.send_http(server.endpoint.port, recorded["request"])
    assert_same(normalize_http(release, response), normalize_http(release, recorded["response"]))


def differences(old: Any, new: Any, path: str = "") -> Iterator[str]:
    """Yield the parts of an OpenAPI document that have changed. Prose may change, and objects may get new keys."""
    if isinstance(old, dict) and isinstance(new, dict):
        for key, value in old.items():
            if key not in new:
                yield f"{path}/{key} is missing"
            elif not (key in ("description", "summary") and isinstance(value, str)):
                yield from differences(value, new[key], f"{path}/{key}")
        if new.get("required") and "required" not in old:
            yield f"{path}/required is new"
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for index, pair in enumerate(zip(old, new, strict=True)):
            yield from differences(*pair, f"{path}/{index}")
    elif old != new:
        yield f"{path} was {old!r}, and is {new!r}"


@pytest.mark.parametrize("release", WITH_WEB, ids=lambda release: release.name)
async def test_the_openapi_document_keeps_its_operations_and_schemas(release: Path) -> None:
    async with web.serve(release) as server:
        document = await web.fetch_openapi(server.endpoint.port)
    released = read(release, "openapi.json")
    for name, schema in released["components"]["schemas"].items():
        if name.endswith(("-Input", "-Output")):  # corrected, because their shared title broke generators
            schema["title"] = name
    assert [*differences(released, document)] == []


# ------------------------------------------------------------------------------------------------ gRPC


@functools.cache
def descriptors_of(release: Path) -> descriptor_pool.DescriptorPool:
    """Return the types that protoc compiled from a release's .proto file, with the fields that it adds to models."""
    calls, pool = web.calls_of(release), descriptor_pool.DescriptorPool()
    files = descriptor_pb2.FileDescriptorSet.FromString((release / "web" / "descriptors.binpb").read_bytes())
    for file in files.file:
        for message in file.message_type:
            if f"{file.package}.{message.name}" in calls.PYDANTIC_MESSAGES:
                for number in getattr(calls, "MODEL_FIELDS", ()):
                    message.field.add(
                        name=f"rpcfw_{number}", number=number, type="TYPE_BYTES", label="LABEL_REPEATED"
                    )
        pool.Add(file)
    return pool


def contains_model(release: Path, descriptor: Any) -> bool:
    return descriptor.full_name in web.calls_of(release).PYDANTIC_MESSAGES or any(
        contains_model(release, field.message_type) for field in descriptor.fields if field.message_type
    )


def normalize_protobuf(release: Path, descriptor: Any, framed: bytes) -> tuple[bool, Any]:
    """Return whether a message is compressed, and its bytes, or its known fields if it contains a pydantic model."""
    is_compressed = framed[0] == 1
    data = gzip.decompress(framed[5:]) if is_compressed else framed[5:]
    if not contains_model(release, descriptor):
        return is_compressed, data.hex()
    message = message_factory.GetMessageClass(descriptor).FromString(data)
    message.DiscardUnknownFields()
    return is_compressed, message


def normalize_grpc(release: Path, exchange: Message, side: str) -> Message:
    """Return the request or the response of an exchange, with the trailers among the headers."""
    path, message = exchange["request"]["headers"][":path"], exchange[side]
    method = descriptors_of(release).FindMethodByName(path[1:].replace("/", "."))
    descriptor = method.input_type if side == "request" else method.output_type
    headers = message["headers"] | message.get("trailers", {})
    if urllib.parse.unquote(headers.get("grpc-message", "")) not in web.calls_of(release).OWN_ERROR_MESSAGES:
        headers.pop("grpc-message", None)
    if details := headers.get("grpc-status-details-bin"):
        status = status_pb2.Status.FromString(base64.b64decode(details + "=="))
        headers["grpc-status-details-bin"] = status.code, [*status.details]
    messages = [normalize_protobuf(release, descriptor, bytes.fromhex(one)) for one in message["messages"]]
    return {"headers": headers, "messages": messages}


@pytest.mark.slow_cases
@pytest.mark.parametrize(("release", "scene", "recorded"), cases("grpc.json"))
async def test_a_grpc_request_gets_the_recorded_response(
    release: Path, scene: str, recorded: list[Message]
) -> None:
    async with web.serve(release) as server:
        for before in recorded:
            now = before | {"response": await web.send_grpc(server.endpoint.port, before["request"])}
            assert_same(normalize_grpc(release, now, "response"), normalize_grpc(release, before, "response"))


@pytest.mark.parametrize(("release", "scene", "recorded"), cases("grpc.json"))
async def test_a_grpc_client_sends_the_recorded_requests_and_reads_the_responses(
    release: Path, scene: str, recorded: list[Message]
) -> None:
    responses = [exchange["response"] for exchange in recorded]

    async def respond(_: Message) -> Message:
        return responses.pop(0)

    for now, before in zip(await web.play_grpc(release, scene, respond), recorded, strict=True):
        assert_same(normalize_grpc(release, now, "request"), normalize_grpc(release, before, "request"))
