"""TypeScript generators type the events of a stream, and Hey API's client resumes one."""

import asyncio
import dataclasses
import json
from collections.abc import AsyncIterator

import pytest

import rpcfw
from rpcfw import http
from tests.examples.http_clients.programs import run
from tests.tools import NODE_MODULES, TOOLS, program

pytestmark = pytest.mark.integration

CLIENT = """
import { follow } from "./api/index.js";
import type { operations } from "./feed.js";

declare const process: { argv: string[] };
const names: unknown[] = [];
const { stream } = await follow({ baseUrl: process.argv[2], onSseEvent: (event) => names.push(event.event) });
const ids: number[] = [];
for await (const tick of stream) {
  if (names.at(-1) === undefined) ids.push(tick.id);
  // @ts-expect-error: a tick has no such field
  tick.price;
}
console.log(JSON.stringify([ids, names.at(-1)]));

type Tick = operations["follow"]["responses"][200]["content"]["text/event-stream"];
export const valid: Tick = { id: 1 };
// @ts-expect-error: the ID must be a number
export const invalid: Tick = { id: "1" };
"""


@dataclasses.dataclass
class Tick:
    id: int


@rpcfw.service
class Feed:
    @http.get("/ticks", operation_id="follow")
    @rpcfw.resumable(after="id")
    async def follow(self, after: int | None = None) -> AsyncIterator[Tick]:
        if after is None:
            rpcfw.start_after(1)
            raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "the database is down")
        yield Tick(after + 1)
        yield Tick(after + 2)


async def test_generated_clients_know_the_type_of_an_event(tmp_path):
    def node(*arguments):
        return run(str(TOOLS / "node/bin/node"), *arguments, cwd=tmp_path)

    (tmp_path / "node_modules").symlink_to(NODE_MODULES)
    (tmp_path / "openapi.json").write_text(json.dumps(http.openapi(Feed())))
    (tmp_path / "client.mts").write_text(CLIENT)
    node(program("openapi-ts"), "--input", "./openapi.json", "--output", "api", "--no-log-file")
    node(program("openapi-typescript"), "openapi.json", "-o", "feed.d.ts")
    options = ("--strict", "--skipLibCheck", "--target", "es2022", "--module", "nodenext")
    node(program("tsc"), *options, "client.mts")
    async with rpcfw.serve(Feed(), protocols=[api := http.Http()]):
        assert json.loads(await asyncio.to_thread(node, "client.mjs", api.endpoints[0])) == [[2, 3], "end"]
