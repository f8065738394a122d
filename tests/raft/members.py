"""A replicated list of words on simulated hosts, for tests of `rpcfw.raft.Member`."""

import asyncio
import contextlib
import json
from collections.abc import Callable, Coroutine, Iterable, Sequence

import rpcfw
from rpcfw.raft import Member, MemberOptions, UnknownCommand
from rpcfw.testing import Host, SimStorage, Simulation

LIMITS = rpcfw.Limits(block_threshold_s=None)


class Words:
    """A state machine."""

    def __init__(self) -> None:
        self.words: list[str] = []
        self.unknown: set[bytes] = set()  # to this version

    def apply(self, command: bytes) -> int:
        if command == b"bad":
            raise rpcfw.RpcError(rpcfw.Code.INVALID_ARGUMENT, "bad is no word")
        if command == b"none":
            raise StopIteration
        if command in self.unknown:
            raise UnknownCommand(f"{command.decode()} is of a newer version")
        self.words.append(command.decode())
        return len(self.words)

    def save(self) -> bytes:
        return json.dumps(self.words).encode()

    def load(self, state: bytes) -> None:
        self.words = json.loads(state)


@rpcfw.service("test.Words")
class WordService:
    def __init__(self, member: Member, machine: Words) -> None:
        self.member, self.machine = member, machine

    @rpcfw.idempotent  # nearly: a word may be there twice
    async def add(self, word: str) -> int:
        return await self.member.propose(word.encode())

    @rpcfw.idempotent
    async def all(self) -> list[str]:
        await self.member.read()
        return self.machine.words


class Cluster:
    """Members by the names of their hosts."""

    def __init__(
        self,
        simulation: Simulation,
        names: str = "n1 n2 n3",
        *,
        middleware: Sequence[rpcfw.Middleware] = (),
        connect: Callable[..., rpcfw.Client] = rpcfw.connect,
        secrets: dict[str, str | None] | None = None,
        **options: object,
    ) -> None:
        self.secrets = secrets or {}
        self.simulation = simulation
        self.members: dict[str, Member] = {}
        self.servers: dict[str, rpcfw.Server] = {}
        self.machines: dict[str, Words] = {}
        self.ended: dict[str, BaseException | None] = {}
        self.middleware, self.connect, self.options = middleware, connect, options
        self.addresses = [address(name) for name in names.split()]
        for name in names.split():
            self.start(name, self.addresses)

    def start(self, name: str, voters: Iterable[str] = ()) -> None:
        """Run a member on a host each time the host boots."""
        self.simulation.host(name, self.program(name, voters))

    async def restart(self, name: str, voters: Iterable[str] = ()) -> None:
        """Restart a member with its own disk and other voters."""
        host = self.simulation.hosts[name]
        host.crash()
        self.ended.pop(name, None)
        host.run(self.program(name, voters))
        await asyncio.sleep(0.5)

    def program(self, name: str, voters: Iterable[str]) -> Callable[[Host], Coroutine[None, None, None]]:
        """Return the function that runs a member on its host."""

        async def main(host: Host) -> None:
            machine = self.machines[name] = Words()
            options = MemberOptions(**self.options)  # type: ignore[arg-type]
            storage = SimStorage(host.disk)
            member = Member(
                address(name),
                machine,
                storage,
                voters=voters,
                connect=self.connect,
                options=options,
                secret=self.secrets.get(name),
            )
            self.members[name] = member
            services = member.service, WordService(member, machine)
            try:
                async with rpcfw.serve(
                    *services,
                    lifespan=member,
                    listen="tcp://0.0.0.0:7000",
                    limits=LIMITS,
                    middleware=self.middleware,
                ) as server:
                    self.servers[name] = server
                    server.before_drain(member.hand_over)
                    await server.wait_closed()
                self.ended[name] = None
            except Exception as error:
                self.ended[name] = error

        return main

    def client(self) -> rpcfw.Client:
        return rpcfw.connect(*self.addresses)

    async def leader(self, but: str = "") -> str:
        """Return the name of the leader's host."""
        while True:
            for name, member in self.members.items():
                if self.simulation.hosts[name].is_up and name != but and name not in self.ended:
                    with contextlib.suppress(rpcfw.RpcError):  # it is starting
                        if member.status.role == "leader":
                            return name
            await asyncio.sleep(0.01)

    async def followers(self) -> list[str]:
        leader = await self.leader()
        return [name for name in self.members if name != leader]


def address(name: str) -> str:
    return f"tcp://{name}:7000"
