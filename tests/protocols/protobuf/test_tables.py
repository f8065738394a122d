"""The columns of a SQLModel table may be None or absent, although its message is that of any other model."""

import datetime
import enum

import pytest
import sqlmodel

from rpcfw._core.codec.common.marks import PREFIX
from rpcfw._protocols.protobuf.converter import Direction
from tests.protocols.protobuf.peers import Peer


class Stage(enum.Enum):
    OPEN = "open"


class ProtobufInvoice(sqlmodel.SQLModel, table=True):
    id: int = sqlmodel.Field(default=None, primary_key=True)
    count: int
    stage: Stage
    sent_at: datetime.datetime
    note: str | None = None


ROW = {
    "id": 1,
    "count": 0,
    "stage": "open",
    "sent_at": datetime.datetime(2026, 1, 2, tzinfo=datetime.UTC),
    "note": None,
}


@pytest.mark.parametrize("column", ROW)
def test_a_column_can_be_none_or_absent(column):
    peer = Peer(ProtobufInvoice)
    others = {name: value for name, value in ROW.items() if name != column}
    for row in (ROW, others, others | {column: None}):
        assert peer.echo(row) == row


def test_an_unset_column_stays_unset():
    row = {PREFIX + "id": None, PREFIX + "count": None}
    assert Peer(ProtobufInvoice).echo(row) == row


@pytest.mark.parametrize("column", ["stage", "sent_at"])
def test_a_missing_value_is_rejected_unless_the_sender_lists_it(column):
    peer = Peer(ProtobufInvoice)
    message = peer.new.FromString(peer.send(ROW))
    message.ClearField(column)
    with pytest.raises(ValueError, match=f"{column}: a required value is missing"):
        peer.receive(message.SerializeToString())


def test_other_programs_never_receive_zero_in_place_of_none():
    peer = Peer(ProtobufInvoice, direction=Direction())
    assert not peer.new.FromString(peer.send(ROW | {"id": None})).HasField("id")
    with pytest.raises(ValueError, match="count: None is not allowed"):
        peer.send(ROW | {"count": None})
