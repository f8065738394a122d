"""The commands that talk to running servers: `rpcfw call`, `list`, `describe` and `services`."""
