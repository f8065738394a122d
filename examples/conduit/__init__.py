"""The RealWorld "Conduit" API as rpcfw services."""
