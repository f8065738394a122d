"""The messages of docs/operations/troubleshooting.md are those of the code."""

from __future__ import annotations

import re

import pytest

from tests.docs.messages import is_said, texts_of
from tests.docs.pages import ROOT

OF_OTHERS = {
    "deadlock detected by _ModuleLock",
    "RuntimeWarning: coroutine '...' was never awaited",
    "async def functions are not natively supported",
    "object ReplyStream can't be used in 'await' expression",
}


@pytest.mark.slow
def test_every_message_of_the_troubleshooting_page_is_one_that_the_code_has() -> None:
    page = (ROOT / "docs/operations/troubleshooting.md").read_text(encoding="utf-8")
    messages = re.findall(r"(?m)^\| `([^`]+)` \|", page)
    texts = list(texts_of(ROOT / "rpcfw", messages))
    assert len(messages) > 20
    assert [message for message in messages if message not in OF_OTHERS and not is_said(message, texts)] == []


def test_a_text_is_found_by_its_pieces_in_their_order() -> None:
    texts = ["... is late by ... s"]
    assert is_said("is late by ...", texts)
    assert not is_said("late ... is", texts)
