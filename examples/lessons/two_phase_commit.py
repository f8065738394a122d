"""Two-phase commit (2PC) between two banks, with a coordinator that crashes before and after its decision.

In phase one, each bank locks its account and votes. In phase two, the coordinator sends its decision: commit if all
voted yes, and otherwise abort. A bank that voted yes cannot decide alone, so it blocks while the coordinator is down.

Copy the file to any folder and run `python two_phase_commit.py`.
"""

import asyncio

import rpcfw


@rpcfw.service
class Bank:
    """A participant with one account. A real one writes its state to disk before each reply."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.cents = 100
        self.prepared: dict[str, int] = {}  # an entry is a promised change, and locks the account

    async def prepare(self, transaction: str, change: int) -> bool:
        """Return this bank's vote. A yes is a promise that it can commit."""
        if self.prepared:
            print(f"  {self.name} votes no: the account is locked")
            return False
        if self.cents + change < 0:
            print(f"  {self.name} votes no: insufficient funds")
            return False
        self.prepared[transaction] = change
        print(f"  {self.name} votes yes, and locks the account")
        return True

    @rpcfw.idempotent
    async def finish(self, transaction: str, commit: bool) -> None:
        """Apply the decision, and unlock the account."""
        if transaction not in self.prepared:
            return  # this bank voted no, or has already finished
        change = self.prepared.pop(transaction)
        if commit:
            self.cents += change
            print(f"  {self.name} commits")
        else:
            print(f"  {self.name} aborts")

    async def in_doubt(self) -> list[str]:
        """Return the transactions that are waiting for a decision."""
        return list(self.prepared)

    async def balance(self) -> int:
        return self.cents


class Coordinator:
    """Moves money from the first bank to the second. Only its log survives a crash."""

    def __init__(self, banks: list[Bank], log: set[str]) -> None:
        self.banks = banks
        self.log = log

    async def transfer(self, transaction: str, cents: int) -> None:
        if await self.collect_votes(transaction, cents):
            self.log_commit(transaction)
        await self.send_decision(transaction)

    async def collect_votes(self, transaction: str, cents: int) -> bool:
        """Run phase one, and return whether all banks voted yes."""
        source, target = self.banks
        try:
            votes = [await source.prepare(transaction, -cents), await target.prepare(transaction, cents)]
        except rpcfw.RpcError:
            return False  # a missing vote counts as a no
        return all(votes)

    def log_commit(self, transaction: str) -> None:
        """Record the decision to commit. From here on, the transaction cannot abort."""
        self.log.add(transaction)
        print("  the coordinator logs its decision to commit")

    async def send_decision(self, transaction: str) -> None:
        """Run phase two. A transaction that is not in the log aborts, which is called presumed abort."""
        for bank in self.banks:
            await bank.finish(transaction, commit=transaction in self.log)

    async def recover(self) -> None:
        """Finish the transactions that a crash interrupted."""
        for bank in self.banks:
            for transaction in await bank.in_doubt():
                await self.send_decision(transaction)


async def check(banks: list[Bank], expected: list[int]) -> None:
    balances = [await bank.balance() for bank in banks]
    print(f"  balances: east {balances[0]}, west {balances[1]}")
    assert balances == expected
    for bank in banks:
        assert not await bank.in_doubt()


async def main() -> None:
    async with (
        rpcfw.serve(Bank("east")) as east,
        rpcfw.serve(Bank("west")) as west,
        rpcfw.connect(east.endpoint) as to_east,
        rpcfw.connect(west.endpoint) as to_west,
    ):
        banks = [to_east.stub(Bank), to_west.stub(Bank)]
        log: set[str] = set()  # represents the coordinator's disk
        coordinator = Coordinator(banks, log)

        print("Two banks have 100 cents each. Transfer 30 from east to west.")
        await coordinator.transfer("t1", 30)
        await check(banks, [70, 130])

        print("\nTransfer 500. A single no aborts the transaction.")
        await coordinator.transfer("t2", 500)
        await check(banks, [70, 130])

        print("\nTransfer 10.")
        await coordinator.collect_votes("t3", 10)
        print("The coordinator crashes BEFORE its decision. Until it is back, other transfers are blocked.")
        print("  another transfer tries to start")
        vote = await banks[0].prepare("t4", -1)
        assert not vote
        print("The coordinator restarts, and finds no decision in its log.")
        coordinator = Coordinator(banks, log)
        await coordinator.recover()
        await check(banks, [70, 130])

        print("\nTransfer 10 again.")
        await coordinator.collect_votes("t5", 10)
        coordinator.log_commit("t5")
        print("The coordinator crashes AFTER its decision. To the banks, both crashes look the same.")
        print("The coordinator restarts, and finds the decision in its log.")
        coordinator = Coordinator(banks, log)
        await coordinator.recover()
        await check(banks, [60, 140])


if __name__ == "__main__":
    asyncio.run(main())
