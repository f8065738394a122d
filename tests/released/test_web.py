"""Today's HTTP and gRPC servers and clients exchange the same messages as those of the latest release."""

from __future__ import annotations

import base64
import functools
import gzip
import json
import re
import urllib.parse
from collections.abc import Iterator
from typing import Any

import pytest
from google.protobuf import descriptor_pb2, descriptor_pool, empty_pb2, message_factory, unknown_fields
from google.rpc import status_pb2

from tests.released import web
from tests.released.conversation import unpack
from tests.released.releases import LATEST
from tests.released.web import Message


def read(name: str) -> Any:
    return json.loads((LATEST / "web" / name).read_bytes())


def cases(name: str) -> list[Any]:
    return [pytest.param(case, recorded, id=case) for case, recorded in read(name).items()]


def assert_same(now: Message, before: Message) -> None:
    """Compare two normalized messages. A later version may add headers."""
    assert now | {"headers": {name: now["headers"].get(name) for name in before["headers"]}} == before


# ------------------------------------------------------------------------------------------------ HTTP


def normalize_json(text: str) -> str:
    """Return JSON with sorted keys and without rpcfw's own error messages. Unlike `==`, it keeps 1 and 1.0 apart."""

    def drop_message(value: dict[str, Any]) -> dict[str, Any]:
        if "code" in value and "message" in value and value["message"] not in own:
            return value | {"message": type(value["message"]).__name__}
        return value

    own = web.calls_of(LATEST).OWN_ERROR_MESSAGES
    return json.dumps(json.loads(text, object_hook=drop_message), sort_keys=True)


def normalize_http(response: Message) -> Message:
    body: Any = web.body_of(response)
    match response["headers"].get("content-type"):
        case "application/json":
            body = normalize_json(body.decode())
        case "application/x-ndjson" | "text/event-stream":
            body = re.sub(r"\{.*\}", lambda found: normalize_json(found[0]), body.decode())
        case "application/msgpack":
            body = unpack(body)
    return {"status": response["status"], "headers": response["headers"], "body": body}


@pytest.mark.slow_cases
@pytest.mark.parametrize(("case", "recorded"), cases("http.json"))
async def test_an_http_request_gets_the_recorded_response(case: str, recorded: Message) -> None:
    async with web.serve(LATEST) as server:
        response = await web.send_http(server.endpoint.port, recorded["request"])
    assert_same(normalize_http(response), normalize_http(recorded["response"]))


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


async def test_the_openapi_document_keeps_its_operations_and_schemas() -> None:
    async with web.serve(LATEST) as server:
        document = await web.fetch_openapi(server.endpoint.port)
    # The release describes every event stream as a string, instead of the type of its items.
    changes = differences(read("openapi.json"), document)
    assert [each for each in changes if "/text/event-stream/schema/type " not in each] == []


# ------------------------------------------------------------------------------------------------ gRPC


@functools.cache
def descriptors_of() -> descriptor_pool.DescriptorPool:
    """Return the types that protoc compiled from the release's .proto file, with the fields that it adds to models."""
    calls, pool = web.calls_of(LATEST), descriptor_pool.DescriptorPool()
    files = descriptor_pb2.FileDescriptorSet.FromString((LATEST / "web" / "descriptors.binpb").read_bytes())
    for file in files.file:
        for message in file.message_type:
            if f"{file.package}.{message.name}" in calls.PYDANTIC_MESSAGES:
                for number in calls.MODEL_FIELDS:
                    message.field.add(
                        name=f"rpcfw_{number}", number=number, type="TYPE_BYTES", label="LABEL_REPEATED"
                    )
        pool.Add(file)
    return pool


def contains_model(descriptor: Any) -> bool:
    return descriptor.full_name in web.calls_of(LATEST).PYDANTIC_MESSAGES or any(
        contains_model(field.message_type) for field in descriptor.fields if field.message_type
    )


def written_fields(descriptor: Any, data: bytes) -> set[str]:
    """Return the names of the known fields in a message's bytes, at any depth. Parsing would lose explicit zeros."""
    names = set()
    for written in unknown_fields.UnknownFieldSet(empty_pb2.Empty.FromString(data)):
        if field := descriptor.fields_by_number.get(written.field_number):
            names.add(field.full_name)
            if field.message_type:
                names |= written_fields(field.message_type, written.data)
    return names


def normalize_protobuf(descriptor: Any, framed: bytes) -> tuple[bool, set[str], Any]:
    """Return whether a message is compressed, the fields that it has, and its content.

    The content is its bytes, or its known fields if it contains a pydantic model.
    """
    is_compressed = framed[0] == 1
    data = gzip.decompress(framed[5:]) if is_compressed else framed[5:]
    message = message_factory.GetMessageClass(descriptor).FromString(data)
    fields = written_fields(descriptor, data)
    if not contains_model(descriptor):
        return is_compressed, fields, message.SerializeToString(deterministic=True).hex()
    message.DiscardUnknownFields()
    return is_compressed, fields, message


def normalize_grpc(exchange: Message, side: str) -> Message:
    """Return the request or the response of an exchange, with the trailers among the headers."""
    path, message = exchange["request"]["headers"][":path"], exchange[side]
    method = descriptors_of().FindMethodByName(path[1:].replace("/", "."))
    descriptor = method.input_type if side == "request" else method.output_type
    headers = message["headers"] | message.get("trailers", {})
    if urllib.parse.unquote(headers.get("grpc-message", "")) not in web.calls_of(LATEST).OWN_ERROR_MESSAGES:
        headers.pop("grpc-message", None)
    if details := headers.get("grpc-status-details-bin"):
        status = status_pb2.Status.FromString(base64.b64decode(details + "=="))
        headers["grpc-status-details-bin"] = status.code, [*status.details]
    messages = [normalize_protobuf(descriptor, bytes.fromhex(one)) for one in message["messages"]]
    return {"headers": headers, "messages": messages}


@pytest.mark.slow_cases
@pytest.mark.parametrize(("scene", "recorded"), cases("grpc.json"))
async def test_a_grpc_request_gets_the_recorded_response(scene: str, recorded: list[Message]) -> None:
    async with web.serve(LATEST) as server:
        for before in recorded:
            now = before | {"response": await web.send_grpc(server.endpoint.port, before["request"])}
            assert_same(normalize_grpc(now, "response"), normalize_grpc(before, "response"))


@pytest.mark.parametrize(("scene", "recorded"), cases("grpc.json"))
async def test_a_grpc_client_sends_the_recorded_requests_and_reads_the_responses(
    scene: str, recorded: list[Message]
) -> None:
    responses = [exchange["response"] for exchange in recorded]

    async def respond(_: Message) -> Message:
        return responses.pop(0)

    for now, before in zip(await web.play_grpc(LATEST, scene, respond), recorded, strict=True):
        assert_same(normalize_grpc(now, "request"), normalize_grpc(before, "request"))
