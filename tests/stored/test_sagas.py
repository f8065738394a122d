"""Rows of the `rpcfw_*` tables. Never regenerate these samples. Add one for each new format."""

import enum
from pathlib import Path

import pydantic
import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

import rpcfw
from rpcfw._core.stored_types import Layout
from rpcfw.transactions import AbortReason, Topic
from rpcfw.transactions._held import held_steps
from rpcfw.transactions._log import _decode
from rpcfw.transactions._participant import stored_method
from rpcfw.transactions._store import now_ms
from tests.transactions.shop import App
from tests.transactions.test_relay import application, error_of

WITHOUT_REASON = (
    '{"gid":"a","timeout_s":30.0,"action":"undo","outcome":"aborted","branches":[],"owner":"b","attempt":2}'
)
WITH_REASON = (
    '{"gid":"a","timeout_s":30.0,"action":"undo","outcome":"aborted","branches":[],"owner":"b","attempt":2,'
    r'"abort_reason":{"step":"Shop/pay","code":"NOT_FOUND","message":"no caf\u00e9"}}'
)


def test_a_state_is_read_with_and_without_its_abort_reason() -> None:
    assert _decode(1, WITHOUT_REASON).abort_reason is None
    assert _decode(1, WITH_REASON).abort_reason == AbortReason("Shop/pay", "NOT_FOUND", "no café")


STEPS = """INSERT INTO rpcfw_steps (id, format, transaction_id, state, busy_until, arguments, metadata, method) VALUES
('8f23398d85da617e826cf8ed92ec305be34c803729b4379cc6d5df06b2a02e81', 1, 'without digest', 'done', 0,
    X'5239B7DF328F2ED50BEDE73FD0524DFEDE02853048C9E2F4D5F684A94CF5F705', NULL, NULL),
('9cca04ecbc470fe31c9d0669eef1585fd03503f57d1d076685d76bca26670182', 1, 'of any tenant', 'done', 0,
    NULL, NULL, NULL),
('e74018eec0f69c80b5df54cce6042a0c928c03824786e8094fe4fb490893ff68', 1, 'with digest', 'done', 0,
    X'5239B7DF328F2ED50BEDE73FD0524DFEDE02853048C9E2F4D5F684A94CF5F705',
    X'83A673656E646572A0A6697373756572A0A6646967657374C410C1726B019044E7A4553C6307A0F337B9', NULL),
('c4bb28662fedd6b6934de6f1206e011efbe2c439146dd6c0976700db90697812', 1, 'of north', 'done', 0,
    NULL, NULL, NULL),
('0ca54657cfc87d5ca09948cd0ae0474f6f96b646ed4579d3b8be79218aa5af73', 1, 'of north', 'done', 0,
    X'91A56E6F727468', NULL, NULL),
('0cf2f641cfa7e76f66d4d56167e645607894bdfd003a1cacea0530792b9c64a7', 1, 'of no tenant', 'done', 0,
    X'90', NULL, NULL),
('01a2e61ceac6bed61808516938e0d7c4', 1, 'order', 'done', 0,
    X'81A563656E74731E', NULL, X'53686F702F686F6C64'),
('01a2e61ceac6bed61808516938e0d7c5', 1, 'with fields', 'done', 0,
    X'81A563656E74731E', NULL, X'53686F702F686F6C640A7B2272657475726E223A205B5B2263656E7473225D5D7D')"""


async def test_the_origins_tenants_and_methods_of_steps_are_read(tmp_path: Path) -> None:
    async with App(f"sqlite:///{tmp_path}/shop.db", tmp_path) as app:
        async with app.transactions.begin() as db:
            await db.execute(text(STEPS))
            await db.execute(text("UPDATE rpcfw_steps SET delete_at = 9e15 WHERE method IS NULL"))
        assert [step.method for step in await held_steps(app.store)] == ["Shop/hold"] * 2

        # Each message was a deposit of 5.
        await rpcfw.with_options(app.stub, metadata={"message-id": "without digest"}).deposit(7)
        stub = rpcfw.with_options(app.stub, metadata={"message-id": "with digest"})
        async with app.transactions.begin() as db:  # as if a deploy had changed the encoding
            await db.execute(text("UPDATE rpcfw_steps SET arguments = x'00' WHERE metadata IS NOT NULL"))
        await stub.deposit(5)
        with pytest.raises(rpcfw.RpcError, match="other arguments"):
            await stub.deposit(7)
        assert await app.value() == 100

        new = []
        for id in ("of any tenant", "of north", "of no tenant"):
            for schema in ("north", "south", None):
                engine = app.store.engine.execution_options(schema_translate_map={None: schema})
                async with AsyncSession(engine) as db:
                    if await app.transactions.is_new(db, id):
                        new.append((id, schema))
        assert new == [
            ("of north", "south"),
            ("of north", None),
            ("of no tenant", "north"),
            ("of no tenant", "south"),
        ]


METHOD_WITH_LAYOUTS = (
    b'Stock/take\n{":layouts":{"line":[["Line",{"count":"AQ==","id":"","wallet":null},{}],'
    b'["Wallet",{},{"CASH":1,"CARD":2}]]}}'
)


def test_the_layouts_of_a_step_are_read() -> None:
    method = stored_method(METHOD_WITH_LAYOUTS)
    assert (method.path, method.layouts_of("return")) == ("Stock/take", [])
    assert method.layouts_of("line") == [
        Layout("Line", {"count": b"\x01", "id": b"", "wallet": None}),
        Layout("Wallet", {}, {"CASH": 1, "CARD": 2}),
    ]


MESSAGE_WITH_LAYOUTS = """INSERT INTO rpcfw_outbox
    (id, application, format, topic, message_key, body, sent_at, due_at, error, layouts) VALUES
('01a2fc5447507fe9b22e73c409568217', 'shop', 1, 'sold', 'tea', X'82A677616C6C657402A5636F756E7401', :now, 0, '',
    X'9293A44C696E6582A5636F756E74C40101A677616C6C6574C08093A657616C6C65748082A44341534801A44341524402')"""


def topic_with(members: str) -> Topic[pydantic.BaseModel]:
    return Topic("sold", pydantic.create_model("Line", wallet=enum.Enum("Wallet", members)))


async def test_the_layouts_of_a_message_are_read(tmp_path: Path) -> None:
    # The message has the wallet CARD, and a count with its default.
    url, received = f"sqlite:///{tmp_path}/shop.db", []
    async with application(url, topic_with("CASH BONUS CARD"), received.append) as app:
        async with app.begin() as db:
            await db.execute(text(MESSAGE_WITH_LAYOUTS), {"now": now_ms()})
        assert "Wallet.CARD" in await error_of(app)
    async with application(url, topic_with("CASH CARD"), received.append) as app:
        await app.wait_idle(60)
    assert [line.wallet.name for line in received] == ["CARD"]
