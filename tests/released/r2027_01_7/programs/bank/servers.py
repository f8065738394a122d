import contextlib
import functools
import socket
from collections.abc import AsyncIterator

import rpcfw
from bank.accounts import TABLES, AccountsA, AccountsB, Teller
from examples.transactions.context import Transactions
from examples.transactions.contract import Branches
from examples.transactions.contract import Coordinator as CoordinatorService
from examples.transactions.coordinator import Coordinator
from examples.transactions.database import SqliteDatabase
from examples.transactions.participant import BranchDatabase, Participant
from examples.transactions.pruning import Pruning
from examples.transactions.replica import Leadership, Replica
from examples.transactions.replicated_log import LogMachine, ReplicatedLog
from examples.transactions.schemes.tcc import Tcc
from examples.transactions.shop.servers import connect_to
from rpcfw.auth import BearerToken, Login, StaticTokens, requires
from rpcfw.storage import FileStorage
from rpcfw.raft import Member, Peer

with contextlib.ExitStack() as _stack:
    _sockets = [_stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(5)]
    _URLS = [f"tcp://127.0.0.1:{one.getsockname()[1]}" for one in _sockets]
TOWNS = {AccountsA: _URLS[0], AccountsB: _URLS[1]}
COORDINATORS = _URLS[2:]

TOKEN = BearerToken("token-of-servers")
USERS = StaticTokens(
    {"token-of-servers": rpcfw.Principal("server", {"server"}), "token-of-ada": rpcfw.Principal("ada")}
)
INTERNAL = (Branches, CoordinatorService, Peer, AccountsA, AccountsB)
LOGIN = Login(USERS, rules=dict.fromkeys(INTERNAL, requires("server")))


@contextlib.asynccontextmanager
async def town(kind: type[AccountsA | AccountsB], file: str) -> AsyncIterator[rpcfw.Server]:
    async with contextlib.AsyncExitStack() as stack:
        database = SqliteDatabase(file, TABLES)
        stack.push_async_callback(database.close)
        await database.transact(lambda rows: rows.add("accounts", owner="ada", cents=1000, held=0))
        client = await stack.enter_async_context(connect_to(",".join(COORDINATORS), [TOKEN]))
        coordinator = client.stub(CoordinatorService)
        await stack.enter_async_context(Pruning(database, coordinator))
        transaction = Transactions(coordinator)
        stubs = []
        for each, url in TOWNS.items():
            client = await stack.enter_async_context(connect_to(url, [transaction.enlist, TOKEN]))
            stubs.append(client.stub(each))
        own = BranchDatabase(database)
        accounts = kind(own)
        services = accounts, Participant(own, accounts), Teller(transaction, *stubs)
        yield await stack.enter_async_context(rpcfw.serve(*services, listen=TOWNS[kind], middleware=[LOGIN]))


@contextlib.asynccontextmanager
async def coordinator(url: str, folder: str) -> AsyncIterator[rpcfw.Server]:
    async with contextlib.AsyncExitStack() as stack:
        branches = {}
        for kind, address in TOWNS.items():
            client = await stack.enter_async_context(connect_to(address, [TOKEN]))
            branches[rpcfw.spec_of(kind).name] = client.stub(Branches)
        machine = LogMachine()
        connect = functools.partial(rpcfw.connect, middleware=[TOKEN])
        member = Member(url, machine, FileStorage(folder), voters=COORDINATORS, connect=connect)
        replica = Replica(
            Leadership(member),
            lambda: Coordinator(ReplicatedLog(member, machine), branches, [Tcc], keep_s=3600),
        )

        @contextlib.asynccontextmanager
        async def lifespan() -> AsyncIterator[None]:
            async with member, replica:
                yield

        limits = rpcfw.Limits(min_ping_interval_s=0.2)
        services = replica, member.service
        server = rpcfw.serve(*services, lifespan=lifespan, listen=url, middleware=[LOGIN], limits=limits)
        server.before_drain(member.hand_over)
        yield await stack.enter_async_context(server)
