"""TCC transfers with three replicated coordinators."""

import asyncio
import contextlib

from bank import servers as bank
from bank.accounts import AccountsA, AccountsB, NotPossible, Teller
from examples.transactions.contract import Coordinator
from examples.transactions.shop.servers import connect_to
from rpcfw.auth import BearerToken


async def main() -> None:
    async with contextlib.AsyncExitStack() as stack:
        first, *_ = [
            await stack.enter_async_context(bank.coordinator(url, url.rpartition(":")[2])) for url in bank.COORDINATORS
        ]
        for kind, file in {AccountsA: "a.db", AccountsB: "b.db"}.items():
            await stack.enter_async_context(bank.town(kind, file))

        to_town = connect_to(bank.TOWNS[AccountsA], [BearerToken("token-of-ada")])
        teller = (await stack.enter_async_context(to_town)).stub(Teller)
        to_coordinators = connect_to(",".join(bank.COORDINATORS), [bank.TOKEN])
        coordinator = (await stack.enter_async_context(to_coordinators)).stub(Coordinator)
        before = await teller.transfer("ada", "ada", 300)
        await first.close()
        after = await teller.transfer("ada", "ada", 300)
        for gid in (before, after):
            assert (await coordinator.status(gid, until_over=True)).outcome == "committed"
        try:
            await teller.transfer("ada", "nobody", 300)
        except NotPossible as error:
            assert error.owner == "nobody"
        else:
            raise AssertionError("the transfer to an unknown account succeeded")


if __name__ == "__main__":
    asyncio.run(main())
