"""Ordinary work in rpcfw, FastAPI and grpcio: lists of rows, a large request, startup, and common features.

Every server holds the same rows in memory, as an application does after a query, and turns them into a new reply in
each call. rpcfw and FastAPI convert them to the declared type, and the grpcio handlers copy each field into a message.
"""
