"""A pool process gets a copy of the service, and its `on_process_start` method creates what cannot be copied."""

import pathlib
import subprocess
import sys

PROGRAM = '''
import asyncio
import os
import random

import rpcfw


@rpcfw.service
class Scores:
    def __init__(self, factor: int) -> None:
        self.factor = factor
        self.created_in = os.getpid()

    @rpcfw.on_process_start
    def start(self) -> None:
        self.rng = random.Random(7)

    @rpcfw.in_process
    def score(self, points: int) -> tuple[int, int, bool]:
        return points * self.factor, self.created_in, 0 <= self.rng.random() < 1


async def main() -> None:
    scores = Scores(2)
    scores.factor = 3
    async with rpcfw.serve(scores, limits=rpcfw.Limits(processes=1)) as server, rpcfw.connect(server.endpoint) as client:
        assert await client.stub(Scores).score(5) == (15, os.getpid(), True)


if __name__ == "__main__":
    asyncio.run(main())
'''


def main() -> None:
    pathlib.Path("scores.py").write_text(PROGRAM)
    subprocess.run([sys.executable, "scores.py"], check=True)


if __name__ == "__main__":
    main()
