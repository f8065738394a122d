"""The RPC server, including lifespan handling, worker pools, service registration and graceful shutdown."""
