"""Distributed transactions: one shop, in which an order changes three databases, and schemes that keep them together.

| where | what |
|---|---|
| `context` | the block of a transaction, and the middleware that makes its calls branches |
| `machine` | a transaction as a state machine: events in, states and messages out |
| `coordinator`, `log` | the service around it, and its disk |
| `active_transactions`, `messenger` | what it writes to the log, and only then tells the branches |
| `replica`, `replicated_log`, `lease` | one of several coordinators: they keep a log by Raft, or share a database |
| `participant` | a service's side: local transactions that are parts of branches, and what the coordinator tells them |
| `guard` | a table that lets each action of a branch take effect once, and never after it was undone |
| `pruning` | forgets rows of that table when nothing can need them |
| `fence` | the latest epoch of each log, so that a coordinator that was replaced is refused |
| `redo` | the planned changes of branches, on disk with their locks until the outcome is known |
| `peers`, `termination` | how participants of three-phase commit end a transaction without its coordinator |
| `database` | a function in a local transaction, on SQLite, PostgreSQL or MariaDB; transactions kept prepared |
| `emulated_xa` | the same promise where a database does not prepare transactions |
| `statements`, `catalog`, `recorder` | what SQL changes, and which rows it needs for itself |
| `undo` | rows as they were before, on disk until the outcome is known |
| `row_locks` | locks on rows, kept by the coordinator |
| `scheme`, `schemes` | what a scheme is; the schemes, one module each |
| `messages` | reliable messages, for services that do without a coordinator |
| `shop` | orders, stock and accounts, in each scheme |

A scheme is a class derived from `scheme.Scheme`, and the decorator of its methods:

- `step` and `messages` are the coordinator's part, without I/O. `step` gives the state after an event: `machine.tell`
  begins a new round of messages, and `machine.follow` has the answer to all events that decide nothing.
- `run` is given the function that a method, called as a branch, wants to run in its database. By default it commits
  that at once, and guards it. Others write records for an undo beside it, or hold the transaction open.
- `act` does at a participant what the coordinator has told the branch. It may come twice, and before the call itself;
  `scheme.follow_up` calls a method of the service with regard to both.

Write the shop in it, and add both to `shop.servers.SCHEMES`: the tests and the simulation take them from there.
"""
