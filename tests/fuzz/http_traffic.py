"""The service and the requests of the differential HTTP fuzzer."""

import asyncio
import collections
import dataclasses
import itertools
import math
from collections.abc import AsyncIterator

import pydantic

import rpcfw
from rpcfw import http


class Item(pydantic.BaseModel):
    name: str
    count: int = 1


@rpcfw.service("F")
class Mirror:
    """Records the arguments of every call, so that a request that is read differently shows even without a response."""

    def __init__(self):
        self.calls = collections.Counter()
        self.released = asyncio.Event()

    @http.get("/items/{number}")
    async def get(self, number: int, size: int = 1, tag: str = "") -> Item:
        self.calls["get", number, size, tag] += 1
        if number == 404:
            raise rpcfw.RpcError(rpcfw.Code.NOT_FOUND, "no such item")
        return Item(name=tag + "x" * (size % 70_000), count=number)

    @http.delete("/items/{number}", status=204)
    async def delete(self, number: int) -> None:
        self.calls["delete", number] += 1

    @http.get("/text/{text:path}", media_type="text/plain")
    async def text(self, text: str) -> str:
        self.calls["text", text] += 1
        return text

    @http.get("/{page}")
    @http.post("/{page}")
    @rpcfw.method(timeout_s=9000)
    async def show(self, page: str) -> str:
        self.calls["show", page] += 1
        call = rpcfw.current_call()
        request = dataclasses.astuple(http.current_request())
        return repr((call.metadata_bytes, call.peer, call.principal.name, call.deadline < math.inf, request))

    async def wait(self, status: int = 0) -> int:
        self.calls["wait", status] += 1
        try:
            await self.released.wait()
        except asyncio.CancelledError:
            self.calls["cancelled"] += 1
            raise
        if status:
            http.set_response(200 + status % 300, {"x-status": status})
        return status

    async def upload(self, data: AsyncIterator[bytes]) -> bytes:
        return b"".join([part async for part in data])


@rpcfw.service
class Protected:
    """Requires authentication on the server that has `Login`."""

    def __init__(self, calls):
        self.calls = calls

    @rpcfw.mcp.tool
    @http.post("/items", status=201)
    async def create(self, item: Item) -> Item:
        """Return the item."""
        self.calls["create", item.name, item.count] += 1
        return item


SMUGGLED = b"DELETE /items/666 HTTP/1.1\r\nHost: localhost\r\n\r\n"
"""A request in the body of another. It must not run, even if it arrives in a read of its own."""
REQUESTS = [
    *[(b"GET /items/7", b""), (b"POST /items", b'{"name":"tea","count":2}'), (b"GET /show?a=1&a=%20", b"")]
    * 3,
    *[(b"POST /F/wait", b"{}"), (b"POST /F/wait", b'{"status":104}'), (b"POST /show", b"")] * 2,
    *[(b"GET /items/7?size=%d" % size, b"") for size in (1002, 1003, 66_000)],
    (b"GET /items/404", b""),
    (b"HEAD /items/7?tag=a+b", b""),
    (b"OPTIONS /items", b""),
    (b"DELETE /items/7", b""),
    (b"GET /text/a%2Fb/%C3%A9", b""),
    (b"GET /text/", b""),
    (b"GET /show?access_token=secret", b""),
    (b"GET /docs", b""),
    (b"GET http://localhost/show", b""),
    (b"POST /F/get", b'{"number":1}'),
    (b"POST /F/Get", b'{"number":1}'),
    (b"POST /F/get", b"\x81\xa6number\x01"),
    (b"POST /items", b'{"name":"%b"}' % (b"x" * 5000)),
    (b"POST /mcp", b'{"jsonrpc":"2.0","id":1,"method":"ping"}'),
    (b"POST /F/upload", SMUGGLED),
    (b"POST /items", SMUGGLED),
    (b"POST /no/route", SMUGGLED),
]
HEADERS = {
    b"Host": [b"shop.example", b"evil.example", b"127.0.0.1:80", b"a,b", b""],
    b"Content-Type": [b"application/msgpack", b"text/plain", b"application/json; charset=utf-16", b""],
    b"content-type": [b"application/grpc-web", b"application/proto", b"application/x-www-form-urlencoded"],
    b"Accept": [b"*/*", b"application/msgpack", b"text/event-stream", b"text/html,*/*;q=0.8"],
    b"Accept-Encoding": [b"gzip, br", b"identity"],
    b"Content-Encoding": [b"identity", b"gzip"],
    b"Authorization": [b"Bearer wrong", b"Bearer custom", b"Basic YTpi"],
    b"Cookie": [b"a=1; b=2", b"a=" + b"x" * 300],
    b"Origin": [b"https://shop.example", b"https://evil.example", b"http://localhost", b"null"],
    b"Sec-Fetch-Site": [b"same-origin", b"cross-site"],
    b"Access-Control-Request-Method": [b"POST"],
    b"Connection": [b"keep-alive", b"Keep-Alive", b"close", b"upgrade", b"te, close"],
    b"X-Forwarded-For": [b"203.0.113.9", b"203.0.113.9, 10.0.0.2", b"?"],
    b"X-Forwarded-Proto": [b"https"],
    b"Connect-Protocol-Version": [b"1"],
    b"Idempotency-Key": [b"k"],
    b"Rpcfw-Priority": [b"1"],
    b"Trace-Bin": [b"AAE=", b"?"],
    b"Grpc-Timeout": [b"soon"],
    b"TE": [b"trailers"],
}
FRAMING_LINES = [
    *(b"Content-Length: " + value for value in (b"0", b"2", b"02", b"+2", b"2, 2", b"2 ", b"", b"9" * 20)),
    *(b"Transfer-Encoding: " + value for value in (b"chunked", b"identity", b"gzip, chunked", b"")),
    *(b"Content-Length : 2", b"Content_Length: 2", b"Transfer_Encoding: chunked", b"Content-Length:\t2"),
    *(b" folded", b"\tfolded", b"Upgrade: h2c", b"Expect: 100-continue", b"Proxy-Connection: close"),
    *(b"Host: localhost", b": empty", b"X: a\nContent-Length: 2", b"X: a\rb", b"X: caf\xc3\xa9"),
]
SEPARATORS = [b"\r", b"\n", b"\r\n", b" ", b"\t", b"\0", b":", b"#", b"?", b"%", b"/", b"\x7f", b"\xff"]


def random_request(rng):
    """Return the head and the body of a request, after mutations of its headers, its framing or its bytes."""
    target, body = rng.choice(rng.choice([REQUESTS, REQUESTS[:3]]))
    fields = {b"Host": b"localhost", b"Authorization": b"Bearer secret", b"X-Id": b"%x" % rng.getrandbits(32)}
    if body:
        fields |= {b"Content-Type": b"application/json", b"Content-Length": b"%d" % len(body)}
    if body and rng.random() < 0.05:
        del fields[b"Content-Length"]
        fields[b"Transfer-Encoding"] = b"chunked"
        body = b"%x\r\n%b\r\n0\r\n\r\n" % (len(body), body)
    for name in rng.sample([*HEADERS], rng.choice([0, 1, 1, 2, 4])):
        fields.pop(name.title(), None)
        fields[name] = rng.choice(HEADERS[name])
    lines = [name + rng.choice([b": ", b": ", b":", b":  "]) + value for name, value in fields.items()]
    _mutate_lines(rng, lines)
    version = b" HTTP/1.0" if rng.random() < 0.03 else b" HTTP/1.1"
    head = b"\r\n".join([target + version, *lines, b"", b""])
    if rng.random() < 0.2:
        head = _mutated(rng, head)
    if rng.random() < 0.03:
        body = _mutated(rng, body)
    if rng.random() < 0.02:  # added last, because a mutation could make it short enough to expire
        head = head.replace(
            b"\r\n", b"\r\nRpcfw-Timeout: %b\r\n" % rng.choice([b"9000", b"8000", b"soon"]), 1
        )
    return head, body


def _mutate_lines(rng, lines):
    kind = rng.randrange(50)
    if kind < 5:
        lines.append(rng.choice(FRAMING_LINES))
    elif kind < 8:
        lines.pop(rng.randrange(len(lines)))
    elif kind == 8:
        lines.append(rng.choice(lines).swapcase())
    elif kind < 11:  # the sizes at which an encoding changes or a limit applies
        lines += [b"h%d:" % number for number in range(rng.choice([10, 55, 92]) + rng.randrange(6))]
    elif kind < 14:
        size = rng.choice(
            [rng.randint(30, 33), rng.randint(254, 257), rng.randint(3800, 4100), rng.randint(7900, 8200)]
        )
        lines.append(b"n" * rng.choice([1, 31, 32, 64, 65]) + b":" + b"v" * size)
    rng.shuffle(lines)


def _mutated(rng, data):
    start = rng.randint(0, len(data))
    added = rng.choice([b"", rng.randbytes(1), bytes([rng.randint(33, 126)]), rng.choice(SEPARATORS)])
    return data[:start] + added + data[start + rng.randrange(3) :]


def random_reads(rng):
    """Return the reads of one connection, each with the number of requests that start in it.

    Most requests arrive alone. The others are pipelined, or split after their head or at a random byte.
    """
    reads = []
    for _ in range(rng.randint(1, 6)):
        head, body = random_request(rng)
        data = head + body
        if rng.random() < 0.02:  # a request after the start of another one is a part of that
            data = data[: rng.choice([1, 2, rng.randint(1, len(data))])]
        cuts = {0, len(data), *(rng.randrange(len(data)) for _ in range(rng.choice([0] * 8 + [1, 3])))}
        if rng.random() < 0.3:
            cuts.add(min(len(head), len(data)))
        first, *rest = [data[start:end] for start, end in itertools.pairwise(sorted(cuts))]
        earlier, count = reads.pop() if reads and rng.random() < 0.15 else (b"", 0)
        reads += [(earlier + first, count + 1), *((piece, 0) for piece in rest)]
    return reads
