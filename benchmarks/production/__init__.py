"""The production call, in rpcfw, grpc.aio and FastAPI.

A client with metrics sends a cart, a JWT and a deadline to one of three servers. The server records metrics, verifies
the token, runs one middleware and one dependency, and its handler suspends once and builds an order.
"""
