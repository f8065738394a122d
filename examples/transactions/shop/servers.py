"""The shop's four servers: ``coordinator``, ``orders``, ``stock`` and ``accounts``. Each serves all schemes.

    python -m examples.transactions.shop.servers stock FOLDER stock=tcp://127.0.0.1:7002 orders=... ...
    python -m examples.transactions.shop.servers stock postgresql://localhost/stock stock=tcp://... ...

A new scheme needs an entry in `SCHEMES` and a module in this package with the classes `Stock`, `Accounts` and `Orders`.
"""

import argparse
import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import rpcfw
from examples.transactions import log
from examples.transactions.context import Transactions
from examples.transactions.contract import Branches
from examples.transactions.contract import Coordinator as CoordinatorService
from examples.transactions.coordinator import Coordinator
from examples.transactions.database import Connect, Database, SqliteDatabase, database_at, seed
from examples.transactions.database.store import DatabaseStore, schema
from examples.transactions.messages import broker, mailbox
from examples.transactions.messages.broker import Broker
from examples.transactions.messages.contract import Broker as BrokerService
from examples.transactions.messages.contract import Mailbox as MailboxService
from examples.transactions.messages.mailbox import Mailbox
from examples.transactions.participant import BranchDatabase, Participant
from examples.transactions.peers import Peers
from examples.transactions.pruning import Pruning
from examples.transactions.scheme import Scheme
from examples.transactions.schemes.at import At
from examples.transactions.schemes.lcn import Lcn, Unnotified
from examples.transactions.schemes.saga import Saga
from examples.transactions.schemes.tcc import Tcc
from examples.transactions.schemes.three_phase import ThreePhase
from examples.transactions.schemes.two_phase import InDoubt, TwoPhase
from examples.transactions.schemes.xa import Recovery, Xa
from examples.transactions.shop import (
    at,
    coordinated_saga,
    coordinated_tcc,
    half_messages,
    lcn,
    messages,
    outbox,
    saga,
    tables,
    tcc,
    three_phase,
    two_phase,
    xa,
)
from examples.transactions.termination import Termination
from rpcfw import transactions as tx
from rpcfw.router import ToLeader

Observers = Callable[[str], list[rpcfw.Observer]]

SCHEMES: dict[type[Scheme], Any] = {
    Tcc: coordinated_tcc,
    Saga: coordinated_saga,
    TwoPhase: two_phase,
    ThreePhase: three_phase,
    Lcn: lcn,
    At: at,
    Xa: xa,
}
"""Maps each scheme of the example coordinator to its shop module."""
LIBRARY: dict[str, Any] = {"saga": saga, "tcc": tcc, "outbox": outbox}
"""The shops that use `rpcfw.transactions`, and do not need the ``coordinator`` server."""
COORDINATED = {
    each.scheme + "-coordinated" * (each.scheme in LIBRARY): shop for each, shop in SCHEMES.items()
}
"""The shops that use the example coordinator."""
SHOPS = LIBRARY | COORDINATED | {"messages": messages, "half": half_messages}
"""All shops. Their order numbers start with these names."""
TABLES = {
    "coordinator": (*log.TABLES, *broker.TABLES),
    "orders": (*tables.ORDERS, *mailbox.TABLES, messages.OUTCOMES),
    "stock": (*tables.STOCK, *mailbox.TABLES),
    "accounts": (*tables.ACCOUNTS, *mailbox.TABLES),
}
"""The schema of each server's database."""
PARTICIPANTS = "orders", "stock", "accounts"
QUICK = rpcfw.ConnectionOptions(attempt_s=1.0, first_backoff_s=0.05, max_backoff_s=0.5)
"""Short backoff, so that servers reconnect quickly after a restart."""


async def open_database(
    name: str, path: str | Path, *, pieces: int = 1000, cents: int = 100_000, connect: Connect | None = None
) -> Database:
    """Open a server's database and create its tables. A new database is filled with products and accounts.

    Args:
        name: the server's name.
        path: a file path, or the URL of a database that only this server uses.
        pieces: the initial stock of each product.
        cents: the initial balance of each account.
        connect: a custom function to open the file, for example on a simulated disk.
    """
    kind = str(path).partition("://")[0] if "://" in str(path) else ""
    statements = [*TABLES[name], *(schema(kind) if name in PARTICIPANTS else ())]
    database = SqliteDatabase(path, statements, connect) if connect else database_at(path, statements)
    if name == "stock":
        await seed(database, "SELECT 1 FROM stock LIMIT 1", lambda rows: tables.fill_stock(rows, pieces))
    elif name == "accounts":
        await seed(database, "SELECT 1 FROM accounts LIMIT 1", lambda rows: tables.fill_accounts(rows, cents))
    else:
        await database.transact(lambda _: None)
    return database


def connect_to(
    urls: str,
    middleware: Sequence[rpcfw.Middleware] = (),
    connect: Callable[..., rpcfw.Client] = rpcfw.connect,
) -> rpcfw.Client:
    """Create a client for a server. Given comma-separated coordinator URLs, the client follows the leader."""
    cluster = (
        rpcfw.ClusterOptions(routers=[ToLeader()], heartbeat_s=0.5, max_missed_heartbeats=2)
        if "," in urls
        else None
    )
    return connect(*urls.split(","), middleware=middleware or None, options=QUICK, cluster=cluster)


def branches_of(clients: Mapping[str, rpcfw.Client]) -> dict[str, Branches]:
    """Map each service name to its participant's `Branches` stub."""
    stubs = {name: client.stub(Branches) for name, client in clients.items()}
    return {
        rpcfw.spec_of(getattr(shop, name.capitalize())).name: stub
        for shop in SCHEMES.values()
        for name, stub in stubs.items()
    }


def _library(
    name: str, urls: Mapping[str, str], database: Database, book: messages.Book | None, observers: Observers
) -> tuple[tx.Transactions, list[object]]:
    """Return a participant's `Transactions` object, and its services in the shops that use the library."""
    transactions = tx.Transactions(name, DatabaseStore(database), lease_s=5.0)

    def stubs(shop: Any) -> list[Any]:
        kinds = {other: getattr(shop, other.capitalize()) for other in PARTICIPANTS}
        return [
            transactions.stub(kind, urls[other], options=QUICK, observers=observers(other))
            for other, kind in kinds.items()
        ]

    outbox.route(transactions, *stubs(outbox))
    if book is not None:
        shops = [shop.Orders(transactions, *stubs(shop)) for shop in (saga, tcc)]
        return transactions, [*shops, outbox.Orders(transactions, book)]
    kind = name.capitalize()
    return transactions, [getattr(saga, kind)(), getattr(tcc, kind)(), getattr(outbox, kind)(transactions)]


@contextlib.asynccontextmanager
async def serving(  # noqa: PLR0913  # independent options
    name: str,
    urls: Mapping[str, str],
    database: Database,
    listen: str = "",
    middleware: Sequence[rpcfw.Middleware] = (),
    connect: Callable[..., rpcfw.Client] = rpcfw.connect,
    *,
    has_library: bool = True,
    observers: Observers = lambda _: [],
) -> AsyncIterator[rpcfw.Server]:
    """Run one of the servers.

    Args:
        name: the server to run.
        urls: the URLs of all four servers, by name.
        database: the server's database, from `open_database`.
        listen: the address to listen on. Defaults to the server's URL.
        middleware: the server's middleware.
        connect: the function that creates the clients of the example schemes.
        has_library: whether to serve the shops that use the library, which polls the database.
        observers: returns the observers for the library's calls to a server.
    """
    async with contextlib.AsyncExitStack() as stack:

        async def client(other: str, *middleware: rpcfw.Middleware) -> rpcfw.Client:
            return await stack.enter_async_context(connect_to(urls[other], middleware, connect))

        if name == "coordinator":
            clients = {other: await client(other) for other in PARTICIPANTS}
            coordinator = Coordinator(log.DatabaseLog(database), branches_of(clients), list(SCHEMES))
            mailboxes = {other: one.stub(MailboxService) for other, one in clients.items()}
            between = await stack.enter_async_context(Broker(database, mailboxes, messages.SUBSCRIBERS))
            server = rpcfw.serve(
                coordinator, between, lifespan=coordinator, listen=listen or urls[name], middleware=middleware
            )
        else:
            to_coordinator = await client("coordinator")
            own = BranchDatabase(database, name, to_coordinator.stub(CoordinatorService))
            post = Mailbox(name, database, to_coordinator.stub(BrokerService))
            services: list[object] = [post]
            book = messages.Book(post) if name == "orders" else None
            if book is not None:
                services += [messages.Orders(book), half_messages.Orders(book)]
                transaction = Transactions(to_coordinator.stub(CoordinatorService))
                stubs_of = [await client(other, transaction.enlist) for other in PARTICIPANTS]
                for shop in SCHEMES.values():
                    kinds = shop.Orders, shop.Stock, shop.Accounts
                    stubs = [one.stub(kind) for one, kind in zip(stubs_of, kinds, strict=True)]
                    services.append(shop.Orders(own, transaction, *stubs))
            else:
                getattr(messages, name.capitalize())(post)
                services += [getattr(shop, name.capitalize())(own) for shop in SCHEMES.values()]
            services.append(Participant(own, *services))
            others = {
                other: (await client(other)).stub(Peers)
                for other in ("orders", "stock", "accounts")
                if other != name
            }
            asked = to_coordinator.stub(CoordinatorService)
            services.append(
                await stack.enter_async_context(Termination(ThreePhase.scheme, own.resource, asked, others))
            )
            await stack.enter_async_context(post)
            for asking in (InDoubt, Recovery):
                await stack.enter_async_context(asking(database, asked))
            await stack.enter_async_context(Unnotified(own.resource, asked))
            has_broker = "," not in urls["coordinator"]
            repeats = to_coordinator.stub(BrokerService) if has_broker else None
            await stack.enter_async_context(Pruning(database, asked, repeats))
            if has_library:
                transactions, more = _library(name, urls, database, book, observers)
                server = transactions.serve(
                    *services, *more, listen=listen or urls[name], middleware=middleware
                )
            else:
                server = rpcfw.serve(*services, listen=listen or urls[name], middleware=middleware)
        yield await stack.enter_async_context(server)


async def run(name: str, urls: Mapping[str, str], where: str | Path) -> None:
    """Open the database at `where` and serve until the process exits."""
    database = await open_database(name, where)
    try:
        async with serving(name, urls, database) as server:
            print(f"{name} serves at {server.endpoint}", flush=True)
            await server.wait_closed()
    finally:
        await database.close()


def main() -> None:
    """Read the command line and serve."""
    parser = argparse.ArgumentParser(prog="python -m examples.transactions.shop.servers")
    parser.add_argument("name", choices=TABLES, help="the server to run")
    parser.add_argument(
        "database",
        help="postgresql://USER@HOST/NAME or mysql://USER@HOST/NAME, a file that ends in .db, or a folder for one",
    )
    parser.add_argument("urls", nargs="+", metavar="NAME=URL", help="all four servers")
    options = parser.parse_args()
    urls = dict(server.partition("=")[::2] for server in options.urls)
    if {*urls} != {*TABLES}:
        parser.error(f"give a URL for each of {', '.join(TABLES)}, as in stock=tcp://127.0.0.1:7002")
    try:
        asyncio.run(run(options.name, urls, _place(options.database, options.name)))
    except KeyboardInterrupt:
        pass
    except (OSError, ValueError, rpcfw.RpcError) as error:
        sys.exit(f"{options.name}: {error}")


def _place(database: str, name: str) -> str | Path:
    if "://" in database:
        return database
    path = Path(database)
    path = path if path.suffix == ".db" else path / f"{name}.db"
    path.parent.mkdir(parents=True, exist_ok=True)
    return path


if __name__ == "__main__":
    main()
