"""Serves generated programs on loopback, and sends each example in every position over every protocol."""

from __future__ import annotations

import contextlib
import json
import logging
import random
import re
import sys
from unittest import mock

import aiohttp
import fastapi
import jsonschema
import msgspec

import rpcfw
from rpcfw._core.codec import MessageError, plan_of
from rpcfw._core.codec.receive import models
from rpcfw._core.codec.receive.tables import check_repeatable
from rpcfw._core.result_copy import decode_copy, encode_copy
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from tests.protocols.mcp import raw as mcp
from tests.values.differences import permitted_rejections
from tests.values.field_kinds import kinds_in
from tests.values.json_values import NotJsonError, write_request
from tests.values.oracle import Trip, check_hooks, comparable, compare, compare_json, with_decimal_text
from tests.values.prelude import FIRST_SERIAL, Unrelated, mailbox, side
from tests.values.shapes import PYDANTIC, SETS, Place

RESPONSES = ("result", "commit", "download", "error")  # `commit` is sync, and has a `yield` dependency
POSITIONS = ("argument", "upload", *RESPONSES)
STORED = ("copy", "record")  # as `IdempotencyCache` stores a result, and as a transaction does
TIMEOUT_S = 60
NDJSON = "application/x-ndjson"


class RejectedError(Exception):
    """A call failed with an error response."""


class ServerLog(logging.Handler):
    """Collects the log, because the reason for an invalid result appears only there."""

    def __init__(self):
        super().__init__()
        self.lines = []

    def emit(self, record):
        self.lines.append(f"{record.getMessage()} {record.exc_info[1] if record.exc_info else ''}")


async def run_batch(examples, log):
    """Return the trips of some examples. Their programs share one server."""
    programs, trips = dict.fromkeys(example.program for example in examples), []
    for program in [*programs]:
        try:
            program.load()
        except Exception as error:
            del programs[program]
            trips += _undeclared([example for example in examples if example.program is program], error)
    examples = [example for example in examples if example.program in programs]
    async with contextlib.AsyncExitStack() as stack:
        stack.callback(lambda: [sys.modules.pop(program.module.__name__, None) for program in programs])
        try:
            peers = await Peers.start(stack, programs, log) if programs else None
        except Exception as error:
            if len(programs) == 1:
                return trips + _undeclared(examples, error)
            for program in programs:  # find the program that prevents the start
                trips += await run_batch([example for example in examples if example.program is program], log)
            return trips
        for example in examples:
            trips += await peers.send(example)
    return trips


def _undeclared(examples, error):
    trips = [Trip(example, "all protocols", "declaration", outcome="rejected") for example in examples]
    for trip in trips:
        if isinstance(error, rpcfw.InterfaceError):
            trip.differences.add(f"(InterfaceError: {_summary(error)})")
        else:
            trip.fail(f"{type(error).__name__} at declaration: {_summary(error)}", str(error))
    return [trip for trip in trips for _ in range(3 * len(POSITIONS))]


def _summary(error):
    """Return the reason in an error message, without the names and values that vary between examples."""
    sentences = re.split(r": (?=[A-Za-z]\w* )", re.split(r", got |; |\n", str(error))[0])
    return " ".join(re.sub(r"'.*?'|\S*[\d\[]\S*", "", sentences[-1]).split()[:7])


def check_repeatable_unrecorded(table, row):
    """Run the check of a table's row, without counting the validators and serializers that it repeats."""
    with side.set("check"):
        check_repeatable(table, row)


class Peers:
    """A server with a client for each protocol."""

    @classmethod
    async def start(cls, stack, programs, log):
        self, http = cls(), Http()
        stack.enter_context(mock.patch.object(models, "check_repeatable", check_repeatable_unrecorded))
        side.set("server")  # the server's tasks and callbacks inherit it
        services = [program.module.Values() for program in programs]
        serving = rpcfw.serve(
            *services, listen="tcp://127.0.0.1:0", protocols=[http, Grpc(), mcp.EveryMethod()]
        )
        address = f"127.0.0.1:{(await stack.enter_async_context(serving)).endpoint.port}"
        side.set("client")
        self.log, self.clients, self.schemas, self.references = log, {}, {}, {}
        for protocol, scheme in (("native", "tcp"), ("gRPC", "grpc")):
            client = rpcfw.connect(f"{scheme}://{address}", timeout_s=TIMEOUT_S)
            self.clients[protocol] = await stack.enter_async_context(client)
        self.web = await stack.enter_async_context(aiohttp.ClientSession(f"http://{address}"))
        async with self.web.get("/openapi.json", raise_for_status=True) as response:
            self.document = await response.json()
        self.tools = {
            each["name"]: each for each in (await self._ask(*mcp.message("tools/list")))["result"]["tools"]
        }
        return self

    async def send(self, example):
        program = example.program
        program.execute(
            f"{example.definitions}expected = lambda: {example.expected}\nsent = lambda: {example.sent}"
        )
        root, trips = Place(program.shape, _evaluate(program.module.expected)), []
        for position in (*POSITIONS, *STORED):
            root = root._replace(is_response=position in RESPONSES)
            calls = self._calls(example, position)
            native, _ = calls[0]
            field_kinds = kinds_in(root)
            for trip, call in calls:
                trip.field_kinds = field_kinds
                mailbox.outgoing = _evaluate(program.module.sent)
                mailbox.received, mailbox.hook_calls, self.log.lines = [], [], []
                try:
                    if trip.protocol == "JSON" and root.is_response and "unset sentinel" in field_kinds:
                        raise NotJsonError
                    await call(trip, root)
                except NotJsonError:
                    trip.outcome = "skipped"
                except (rpcfw.RpcError, rpcfw.InterfaceError, RejectedError) as error:
                    self._judge_rejection(trip, root, error, native)
                except Exception as error:
                    trip.fail(f"raises {type(error).__name__}: {_summary(error)}", repr(error))
                trips.append(trip)
        return trips

    def _calls(self, example, position):
        """Return the trips for a position, each with the method that makes it. The native trip comes first."""
        if position in STORED:
            return [(Trip(example, "native", position, via="storage"), self._store)]
        calls = [
            (Trip(example, "native", position), self._call),
            (Trip(example, "gRPC", position), self._call),
            (Trip(example, "JSON", position), self._call_json),
        ]
        if (
            position != "upload"
        ):  # a tool has the same JSON and the same differences, but cannot take a stream
            calls.append((Trip(example, "JSON", position, via="MCP"), self._call_tool))
        return calls

    async def _store(self, trip, root):
        declared = trip.example.program.module.Payload
        try:
            if trip.position == "copy":
                copy = decode_copy(declared, encode_copy(declared, mailbox.outgoing))
            else:
                plan = plan_of(declared, reveal=True, stored=True)
                copy = plan.decode_stored(plan.encode(mailbox.outgoing))
        except (MessageError, OverflowError, msgspec.ValidationError) as error:
            raise RejectedError(str(error)) from error
        _judge_arrival(trip, root, [copy], compare)

    async def _call(self, trip, root):
        program = trip.example.program
        method = getattr(self.clients[trip.protocol].stub(program.module.Values), trip.position)
        if trip.is_request:
            await method(mailbox.outgoing if trip.position == "argument" else _stream(mailbox.outgoing))
            received = mailbox.received
        elif trip.position == "download":
            received = [item async for item in method()]
        else:
            try:
                received = [await method()]
            except getattr(program.module, f"Failed{program.number}") as error:
                received = [error.payload]
        _judge_arrival(trip, root, received, compare)

    async def _call_json(self, trip, root):
        example, position, body = trip.example, trip.position, b"{}"
        path = f"/program{example.program.number}.Values/{position}"
        operation = self.document["paths"].get(path, {}).get("post")
        parts = root.shape.parts(stop=PYDANTIC)
        if operation is None and any(part.kind == "dict" and part.items[0].kind == "bool" for part in parts):
            trip.differences.add("json-bool-keys")
            raise NotJsonError
        if position in ("upload", "download") and {part.kind for part in parts} - {"hooked"} in (
            {"bytes"},
            {"Base64Bytes"},
        ):
            raise NotJsonError  # a stream of bytes is the raw body
        if trip.is_json_request:
            if example.form == "unrelated":
                raise NotJsonError
            item = write_request(root, random.Random(f"{example.number} {position}"))
            body = b'{"payload":%s}' % item if position == "argument" else item + b"\n"
            trip.request = body.decode().strip()
        media_type = NDJSON if position == "upload" else "application/json"
        async with self.web.post(path, data=body, headers={"content-type": media_type}) as response:
            text = await response.text()
        documents = [json.loads(line) for line in text.split("\n") if line]
        is_declared = position == "error" and documents[0].get("reason", "").startswith("FAILED")
        failure = documents[-1].get("error") if position == "download" and documents else None
        if failure or not (response.ok or is_declared):
            failure = failure or documents[0]
            raise RejectedError(f"{failure['code']}: {failure['message']}")
        if trip.is_request:
            _judge_arrival(trip, root, mailbox.received, compare)
            self._check_schema(trip, operation["requestBody"]["content"][media_type], json.loads(body))
            return
        unwrap = {"download": lambda data: data["result"], "error": lambda data: data["details"]["payload"]}
        received = [unwrap[position](data) for data in documents] if position in unwrap else documents
        _judge_arrival(trip, root, received, compare_json)
        content = operation["responses"][str(response.status)]["content"][response.content_type]
        if is_declared:  # the other alternative accepts any details
            content = {"schema": content["schema"].get("anyOf", [content["schema"]])[0]}
        if documents and "json-nan-in-model" not in trip.differences:
            self._check_schema(trip, content, documents[0])
        if position == "result" and root.shape.kind in PYDANTIC and example.form != "unrelated":
            await self._check_fastapi(trip, root, documents[0])

    async def _ask(self, path, body, headers):
        async with self.web.post(path, data=body, headers=headers) as response:
            return await response.json()

    async def _call_tool(self, trip, root):
        example, position, arguments = trip.example, trip.position, b"{}"
        tool = self.tools.get(f"program{example.program.number}.Values.{position}")
        if tool is None:
            assert f"/program{example.program.number}.Values/{position}" not in self.document["paths"]
            raise NotJsonError
        if trip.is_json_request:
            if example.form == "unrelated":
                raise NotJsonError
            arguments = b'{"payload":%s}' % write_request(root, random.Random(f"{example.number} {position}"))
            trip.request = arguments.decode()
        message = await self._ask(*mcp.tool_call(tool["name"], arguments))
        if (failure := mcp.error_of(message)) is not None:
            if position != "error" or not failure["reason"].startswith("FAILED"):
                raise RejectedError(f"{failure['code']}: {failure['message']}")
            _judge_arrival(trip, root, [failure["details"]["payload"]], compare_json)
        elif trip.is_request:
            _judge_arrival(trip, root, mailbox.received, compare)
            self._check_schema(trip, {"schema": tool["inputSchema"]}, json.loads(arguments))
        else:
            structured = message["result"]["structuredContent"]
            is_wrapped = [*tool["outputSchema"].get("properties", ())] == ["result"]
            result = structured["result"] if is_wrapped else structured
            _judge_arrival(trip, root, result if position == "download" else [result], compare_json)
            if "json-nan-in-model" not in trip.differences:
                self._check_schema(trip, {"schema": tool["outputSchema"]}, structured)  # clients enforce it

    def _check_schema(self, trip, content, data):
        key = trip.example.program, trip.position, trip.via
        if key not in self.schemas:
            schema = {**content["schema"], "components": self.document.get("components", {})}
            self.schemas[key] = jsonschema.Draft202012Validator(schema)
        if error := jsonschema.exceptions.best_match(self.schemas[key].iter_errors(data)):
            kind = f"the body violates `{error.validator}` in its schema"
            trip.fail(kind, f"{error.json_path}: {error.message}")

    async def _check_fastapi(self, trip, root, data):
        program = trip.example.program
        if program not in self.references:
            self.references[program] = fastapi.FastAPI(openapi_url=None)
            self.references[program].get("/", response_model=program.module.Payload)(_outgoing)
        mailbox.outgoing, messages = _evaluate(program.module.sent), []

        async def send(message):
            messages.append(message)

        scope = {"type": "http", "method": "GET", "path": "/", "headers": [], "query_string": b""}
        try:
            await self.references[program](scope, None, send)
        except fastapi.exceptions.ResponseValidationError, ValueError:
            return  # FastAPI has no result to compare with
        reference = Trip(trip.example, "JSON", "result")
        result = with_decimal_text(json.loads(messages[1]["body"]), data)
        compare_json(reference, root, result)  # FastAPI loses the aliased fields of a bare generic model
        ours, theirs = (comparable(part, has_sets=program.shape.contains(*SETS)) for part in (data, result))
        if ours != theirs and not reference.faults:
            trip.fail("the result differs from FastAPI's", f"rpcfw {ours}, FastAPI {theirs}")

    def _judge_rejection(self, trip, root, error, native):
        trip.outcome, form = "rejected", trip.example.form
        text = " ".join([str(error), *self.log.lines])
        reason = trip.reason = _summary(error)
        rows = permitted_rejections(trip, root)
        if form == "unrelated":
            trip.outcome, rows = "rejected as required", [("", path) for path in _unrelated_paths(root)]
        elif not rows and native.outcome == "rejected" and native is not trip and not trip.is_json_request:
            return  # the native trip has judged the same value
        elif not rows:
            trip.fail(f"a valid value is rejected: {reason}", text)
            return
        trip.differences.update(name for name, _ in rows[:1] if name)
        if trip.position in STORED:  # the codec is called directly, without the code that explains its errors
            return
        if native.reason == reason:  # a value may have several parts that cannot be sent
            rows = [*rows, *permitted_rejections(native, root)]
        names = [re.findall(r"\.(f\d+|extra1)", path) for _, path in rows]  # empty outside a class
        has_index = root.shape.contains("named tuple", "struct") and re.search(
            r"\[\d\]", text
        )  # sent as arrays
        if (
            all(names)
            and not has_index
            and not any(name in text.lower() for found in names for name in found)
        ):
            trip.fail(f"a rejection does not name the field: {reason}", text)


def _judge_arrival(trip, root, received, compare_values):
    calls = [*mailbox.hook_calls]
    if trip.example.form == "unrelated":
        trip.fail("an unrelated object is accepted", f"received {received}")
    elif len(received) != 1:
        trip.fail("the number of items changes", f"received {received}")
    else:
        compare_values(trip, root, received[0])
        if trip.position in ("commit", *STORED):  # checking or copying a value may run its hooks again
            return
        if not trip.faults:  # the counts of a changed value would only repeat that fault
            check_hooks(trip, root, calls)


def _unrelated_paths(root):
    """Yield the path of each unrelated object in the outgoing value."""
    pending = [root._replace(value=mailbox.outgoing)]
    while pending:
        if isinstance((place := pending.pop()).value, Unrelated):
            yield place.path
        else:
            pending += place.children().values()


def _evaluate(expression):
    mailbox.serial = FIRST_SERIAL  # so that the expected and the sent value have the same serials
    return expression()


async def _stream(item):
    yield item


async def _outgoing():
    return mailbox.outgoing
