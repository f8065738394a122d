"""`rpcfw raft salvage` recovers a backup from the folder of a member, which `rpcfw raft restore` accepts."""

import pathlib
import subprocess
import sys

SERVICE = '''
import asyncio
import sys

import rpcfw
import rpcfw.raft


@rpcfw.raft.replicated
@rpcfw.service("shop.Counter")
class Counter:
    count: int

    async def add(self) -> int:
        self.count += 1
        return self.count


async def main():
    server = rpcfw.raft.serve(Counter, "tcp://one.invalid:7000", data=sys.argv[1], listen="tcp://127.0.0.1:0")
    async with server, rpcfw.connect(server.endpoint, timeout_s=60) as client:
        print(await client.stub(Counter).add())


if __name__ == "__main__":
    asyncio.run(main())
'''


def python(arguments: str) -> str:
    return subprocess.run([sys.executable, *arguments.split()], check=True, stdout=subprocess.PIPE, text=True).stdout


def main() -> None:
    pathlib.Path("counter.py").write_text(SERVICE)
    assert python("counter.py old") == "1\n"
    python("-m rpcfw raft salvage counter.py backup --data old")
    python("-m rpcfw raft restore backup --data new --peers tcp://one.invalid:7000")
    assert python("counter.py new") == "2\n"


if __name__ == "__main__":
    main()
