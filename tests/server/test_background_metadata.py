"""The metadata that `after_reply` work propagates, and the cost of reading it."""

import asyncio

import pytest

import rpcfw
from rpcfw._core import call
from rpcfw.grpc import Grpc
from rpcfw.middleware import Propagate
from tests.support.harness import Harness

KEYS = [f"k{number}" for number in range(40)]


@rpcfw.service("tests.background.Mail")
class Mail:
    def __init__(self):
        self.tags = asyncio.Queue()

    async def send(self) -> None:
        self.tags.put_nowait((rpcfw.grpc.metadata_values("tag"), rpcfw.grpc.metadata_values("k0")))


@rpcfw.service("tests.background.Accounts")
class Accounts:
    def __init__(self, mail):
        self._mail = mail

    async def sign_up(self) -> None:
        rpcfw.after_reply(self._mail.send)


@pytest.mark.parametrize("query", ["", "?protocol=grpc"])
async def test_metadata_is_decoded_a_few_times_and_keeps_repeated_values(query, monkeypatch):
    decoded = []
    unpack = call.unpack_metadata
    monkeypatch.setattr(call, "unpack_metadata", lambda data: decoded.append(data) or unpack(data))
    harness, mail = Harness("mem"), Mail()
    mail_client = harness.connect(await harness.serve(mail), middleware=[Propagate("tag", *KEYS)])
    await harness.serve(
        Accounts(mail_client.stub(Mail)), listen="mem://a", protocols=[Grpc(reflection=False)]
    )
    metadata = [("tag", "x, y"), ("tag", "z"), *((key, "a, b") for key in KEYS)]
    async with rpcfw.connect(f"mem://a{query}", transports=harness.transports) as client:
        await client.stub(Accounts).with_options(metadata=metadata).sign_up()
        assert await mail.tags.get() == (["x, y", "z"], ["a, b"])
    await harness.close()
    assert len(decoded) < len(KEYS) / 4
