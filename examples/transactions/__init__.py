"""Distributed transactions, shown with a shop in which each order changes three databases.

The shop's saga, TCC and outbox use `rpcfw.transactions`. The modules below implement the other schemes for teaching,
and a saga and TCC on the example coordinator.

| Module | Purpose |
|---|---|
| `context` | the transaction block, and the middleware that turns its calls into branches |
| `machine` | the transaction state machine, which maps events to states and messages |
| `coordinator`, `log` | the coordinator service and its durable log |
| `active_transactions`, `messenger` | logging state changes, then notifying the branches |
| `replica`, `replicated_log`, `lease` | coordinator failover, using a Raft log or a shared database |
| `participant` | running branches as local transactions and applying the coordinator's decisions |
| `guard` | a table that applies each branch action at most once, and never after a rollback |
| `pruning` | deleting guard rows that are no longer needed |
| `fence` | the latest epoch of each log, used to reject a replaced coordinator |
| `redo` | planned changes and their locks, stored until the outcome is known |
| `peers`, `termination` | the termination protocol of three-phase commit, used when the coordinator is down |
| `database` | local and prepared transactions on SQLite, PostgreSQL and MariaDB |
| `emulated_xa` | emulation of prepared transactions for databases that lack them |
| `statements`, `catalog`, `recorder` | finding the rows that an SQL statement changes and must lock |
| `undo` | previous row values, stored until the outcome is known |
| `row_locks` | row locks held by the coordinator |
| `scheme`, `schemes` | the base class of the transaction schemes, and one module per scheme |
| `messages` | reliable messaging for services that do not use a coordinator |
| `shop` | the order, stock and account services in each scheme |

A scheme consists of a `scheme.Scheme` subclass and a decorator for service methods:

- `step` and `messages` run on the coordinator and perform no I/O. `step` returns the state after an event.
  `machine.tell` starts a new round of messages, and `machine.follow` handles all events that decide nothing.
- `run` receives the database function of a method that was called as a branch. By default it guards the function
  and commits immediately. Other schemes also write undo records, or keep the transaction open.
- `act` applies the coordinator's instruction on a participant. It may be called twice, or before the original call
  arrives. `scheme.follow_up` calls a service method and handles both cases.

To add a scheme, implement the shop with it and add both to `shop.servers.SCHEMES`, which the tests and the simulation
read.
"""
