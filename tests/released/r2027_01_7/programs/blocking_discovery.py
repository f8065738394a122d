"""A blocking client with its own `loop_factory` discovers a registered blocking server, and uploads to a `def` method."""

import asyncio
from collections.abc import Iterator

import rpcfw
import rpcfw.blocking
import rpcfw.naming


@rpcfw.service("shop.Archive")
class Archive:
    def upload(self, chunks: Iterator[bytes]) -> int:
        return sum(len(chunk) for chunk in chunks)


async def running_loop() -> asyncio.AbstractEventLoop:
    return asyncio.get_running_loop()


def main() -> None:
    loops = []

    def create_loop() -> asyncio.AbstractEventLoop:
        loops.append(asyncio.new_event_loop())
        return loops[-1]

    with (
        rpcfw.blocking.BlockingServer(rpcfw.naming.serve("tcp://127.0.0.1:0")) as registry,
        rpcfw.blocking.serve(Archive()) as server,
    ):
        url = f"rpcfw://127.0.0.1:{registry.endpoint.port}"
        with rpcfw.blocking.register(server, url) as registration:
            assert registration.wait_registered(60)
            with rpcfw.blocking.connect(url, loop_factory=create_loop) as client:
                client.ready(Archive, nodes=1, timeout_s=60)
                assert client.stub(Archive).upload(iter([b"tea", b"milk"])) == 7
                assert loops == [client.run(running_loop)]


if __name__ == "__main__":
    main()
