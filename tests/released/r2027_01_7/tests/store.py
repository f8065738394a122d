"""A service whose tests use the fixtures of the release."""

import rpcfw
from rpcfw.testing import Disk, Host


@rpcfw.service
class Store:
    def __init__(self, disk: Disk) -> None:
        self._disk = disk

    @rpcfw.idempotent
    async def read(self, key: str) -> bytes:
        with self._disk.open(key) as file:
            return file.read()

    @rpcfw.idempotent
    async def write(self, key: str, value: bytes) -> None:
        with self._disk.open(key) as file:
            file.write(value)
            file.fsync()
        self._disk.fsync_dir()


async def serve(host: Host) -> None:
    async with rpcfw.serve(Store(host.disk), listen="tcp://0.0.0.0:7000") as server:
        await server.wait_closed()
