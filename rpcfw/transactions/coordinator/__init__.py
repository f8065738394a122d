"""The coordinator's core, which does not depend on a scheme or a database.

You only need it to implement another commit protocol, as `examples/transactions` does.

| Module | Purpose |
|---|---|
| `machine` | The state machine, which maps events to states and messages |
| `active` | Logs events in batches, and then sends the resulting messages |
| `delivery` | Retries a message until its branch replies |
"""
