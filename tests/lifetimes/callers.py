"""The callers of a scenario. Each sends its own number, checks what it receives, and then overwrites both."""

import asyncio
import contextlib
import random

import rpcfw
from tests.lifetimes.ledger import OVERWRITTEN, cells_of, fill
from tests.lifetimes.services import EDIT, ITEMS, TIMES, Handle, new_cells, wrap
from tests.protocols.http.raw import Connection

SHORT_S = 0.05
"""The timeout of a call that is meant to miss its deadline."""
LONG_S = 120.0
"""Generous, because a pool process checks the deadline on the real clock."""
CODES = {"result": "OK", "error": "NOT_FOUND", "bad result": "INTERNAL", "failed commit": "ALREADY_EXISTS"}


class Caller:
    def __init__(self, scenario, number):
        self.scenario, self.plan, self.ledger, self.number = scenario, scenario.plan, scenario.ledger, number
        self.outcome, self.interruption = self.plan.endings[number - 1]
        self.timeout_s = SHORT_S if self.interruption == "deadline" else LONG_S
        is_silent = self.plan.method.kind == "oneway" and self.plan.protocol != "http"
        self.permitted = {"OK" if is_silent else CODES[self.outcome]}
        self.rng = random.Random(scenario.rng.random())
        self.tasks, self.codes = [], []
        self.starts = self.follow_ups = 0
        self.has_expired = False

    def start(self):
        for _ in range(2 if self.plan.cache == "duplicates" else 1):
            self.tasks.append(asyncio.create_task(self._run()))

    def cancel(self):
        self.tasks[0].cancel()

    async def _run(self):
        handles, code, message = [], "OK", ""
        try:
            await self._call(handles)
        except rpcfw.RpcError as error:
            code, message = error.code.name, error.message
            others = {key for key in error.details if key.startswith("caller-")} - {f"caller-{self.number}"}
            self.ledger.require(not others, "foreign data in an error", f"caller {self.number}: {others}")
        except asyncio.CancelledError:
            handles.clear()  # the task keeps the traceback
            raise
        self.ledger.note(f"caller {self.number} receives {code} {message}")
        self.codes.append(code)
        self.ledger.require(
            code in self._permitted(), f"{code} instead of {self.outcome}", message or self.number
        )
        while handles:
            await self._use(handles.pop())

    def _permitted(self):
        codes = set(self.permitted)
        if self.interruption == "deadline":
            codes.add("DEADLINE_EXCEEDED")
        if self.scenario.is_disrupted:
            codes |= {"UNAVAILABLE", "DEADLINE_EXCEEDED"}
        if self.plan.method.kind == "oneway" and self.plan.stalls:
            codes.add("RESOURCE_EXHAUSTED")  # a stalled link has no room within the timeout
        if self.plan.policy == "failback" and codes != self.permitted:
            codes.add("OK")
        if self.plan.cache != "none":
            if (
                self.scenario.is_disrupted
                or self.interruption != "none"
                or len(self.scenario.harness.servers) > 1
            ):
                codes.add("ABORTED")  # the first attempt was cancelled
            if self.plan.method.value == "reference":
                codes.add("FAILED_PRECONDITION")  # a reference cannot be replayed
        return codes

    async def _call(self, handles):
        cells, count = new_cells(self.plan), 0
        fill(cells, self.number)
        metadata = {"idempotency-key": f"key-{self.number}"} if self.plan.cache != "none" else {}
        send = self._send_http if self.plan.protocol == "http" else self._send
        try:
            async with contextlib.aclosing(send(cells, metadata)) as results:
                async for result in results:
                    count += 1
                    if self.plan.method.kind in ("unary", "stream"):
                        self._check(result, handles)
                    del result
        finally:
            fill(cells, OVERWRITTEN)
        self.ledger.require(count == (ITEMS if self.plan.method.kind == "stream" else 1), "lost items", count)

    def _check(self, result, handles):
        first = self.number + EDIT * (self.plan.middleware == "edits")
        self.ledger.require_own(result, self.number, "a result", first)
        fill(cells_of(result), OVERWRITTEN)
        if self.plan.method.value == "reference":
            handles.append(result[1])
        if self.plan.method.value == "table":
            times = result["times"] if isinstance(result, dict) else result.times
            self.ledger.require(len(times) == TIMES, "a resized dict in a result", times)

    async def _send(self, cells, metadata):
        callback = None
        # Each further attempt would pass the object again, and may therefore release it again.
        if self.plan.method.value == "reference" and self.plan.policy == "none" and self.number % 2:
            callback = Handle(self.ledger.acquire("callback", self.number))
            callback.resource.is_optional = True  # a request that is never encoded passes no reference
        metadata = {":key": metadata["idempotency-key"]} if self.plan.cache == "duplicates" else None
        stub = rpcfw.with_options(self.scenario.stub, timeout_s=self.timeout_s, metadata=metadata)
        call = stub.work(self.number, wrap(self.plan, cells, callback))
        if self.plan.method.kind != "stream":
            yield await call
            return
        async with rpcfw.aclosing(call):
            async for item in call:
                yield item
                del item

    async def _send_http(self, cells, metadata):
        harness, cells = self.scenario.harness, [int(cell) for cell in cells]
        body = {
            "number": self.number,
            "value": {"cells": cells} if self.plan.method.value in ("record", "table") else cells,
        }
        with contextlib.closing(
            await Connection.open(self.scenario.urls[0], harness.transports)
        ) as connection:
            try:
                response = await connection.ask(
                    "/Work/work", body, {"rpcfw-timeout": self.timeout_s, **metadata}
                )
            except asyncio.IncompleteReadError:
                raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "the response is incomplete") from None
        if response.headers.get("content-type") == "application/x-ndjson":
            lines = response.lines()
        else:
            lines = [{"result" if response.status < 300 else "error": response.body and response.json()}]
        for line in lines:
            if error := line.get("error"):
                raise rpcfw.RpcError(rpcfw.Code[error["code"]], error["message"], error.get("details"))
            yield line["result"]

    async def _use(self, handle):
        """Drop a proxy, call it, or send it back. A call races with the proxy's release."""
        how, releases = self.rng.choice(["drop", "call", "send back"]), self.rng.random() < 0.5
        self.ledger.note(f"caller {self.number} uses its proxy: {how}")
        if how == "drop":
            return
        if releases:
            self.scenario.loop.gates.append(
                (f"release {self.number}", lambda proxy=handle: rpcfw.release(proxy))
            )
        try:
            owner = await (handle.owner() if how == "call" else self.scenario.stub.take_back(handle))
            self.ledger.require(owner == self.number, "foreign reference", f"caller {self.number}: {owner}")
        except rpcfw.RpcError as error:
            # If another node's handler calls the released proxy, its caller only receives the code.
            is_relayed = how == "send back" and error.code is rpcfw.Code.FAILED_PRECONDITION
            is_lost = isinstance(error, rpcfw.ReferenceLost) or (is_relayed and len(self.scenario.urls) > 1)
            is_released = releases and is_lost
            self.ledger.require(is_released or self.scenario.is_disrupted, "a proxy failed", error)
        finally:
            del handle
