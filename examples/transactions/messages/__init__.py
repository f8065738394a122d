"""Reliable messages, which are delivered if and only if the local transaction that sends them commits.

Each service has a `mailbox`. It sends messages through an outbox or as half messages, and processes each received
message once. The `broker` stores messages until they are delivered, and `contract` defines the interfaces of both.
"""
