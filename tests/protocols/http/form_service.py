"""A service that reads forms. As a program, it runs with a memory cap."""

import asyncio
import sys
from collections.abc import AsyncIterator

import rpcfw
from rpcfw import http
from tests.protocols.http.service import main

MULTIPART = {"content-type": "multipart/form-data; boundary=b"}
END = b"--b--\r\n"


def part(name, data, filename=None):
    options = f'name="{name}"' + ("" if filename is None else f'; filename="{filename}"')
    return b"--b\r\nContent-Disposition: form-data; %b\r\n\r\n%b\r\n" % (options.encode(), data)


@rpcfw.service
class Forms:
    def __init__(self):
        self.stored = []

    @http.post("/small", form=True)
    async def small(self, file: http.File, title: str = "") -> str:
        self.stored.append(len(file.data))
        return f"{title} {file.filename} {file.content_type} {len(file.data)}"

    @http.put("/raw")
    @http.post("/large", form=True)
    async def large(self, file: AsyncIterator[bytes], title: str = "") -> str:
        self.stored.append(size := sum([len(chunk) async for chunk in file]))
        request = http.current_request()
        return f"{title} {request.filename} {request.content_type} {size}"

    @http.post("/unread", form=True)
    async def unread(self, file: AsyncIterator[bytes], count: int, title: str = "") -> str:
        return title

    @http.post("/progress", form=True)
    async def progress(self, file: AsyncIterator[bytes], title: str = "") -> AsyncIterator[str]:
        yield title


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1]), Forms()))
