"""The page with the messages of each scheme."""

from __future__ import annotations

import json
import re

from examples.page import as_html
from examples.transactions.demo.recorder import RecordedEvent
from examples.transactions.demo.scenes import Scene
from examples.transactions.replay.__main__ import TEMPLATE
from examples.transactions.replay.story import LANES, about, rows, story
from examples.transactions.shop.servers import SHOPS

EVENTS = [
    RecordedEvent(9.0, "coordinator", "point", "transactions are written"),
    RecordedEvent(10.0, "customer", "call", "place_order", "orders", "</script><b>tea</b>", "c1"),
    RecordedEvent(10.1, "orders", "point", "branch is to work"),
    RecordedEvent(10.2, "orders", "point", "branch has worked"),
    RecordedEvent(10.3, "stock", "killed", "branch has worked"),
    RecordedEvent(10.4, "orders", "call", "reserve", "stock", "tea", "c2"),
    RecordedEvent(10.5, "orders", "reply", "", "stock", "UNAVAILABLE", "c2"),
    RecordedEvent(10.55, "coordinator", "call", "confirm", "stock", "", "c4"),
    RecordedEvent(10.6, "orders", "call", "reserve", "stock", "tea", "c3"),
    RecordedEvent(10.7, "orders", "reply", "", "stock", "UNAVAILABLE", "c3"),
    RecordedEvent(10.8, "stock", "started"),
    RecordedEvent(10.9, "customer", "reply", "", "orders", "SoldOut", "c1"),
]


def test_a_scene_begins_with_its_customer_and_omits_duplicates() -> None:
    found = rows(EVENTS, "sold out")
    assert [(row.kind, row.what, row.times) for row in found] == [
        ("call", "place_order", 1),
        ("point", "branch is to work, branch has worked", 1),
        ("killed", "branch has worked", 1),
        ("call", "reserve", 2),
        ("call", "confirm", 1),
        ("started", "", 1),
        ("reply", "sold out", 1),
    ]
    assert [row.down for row in found] == [(), (), ("stock",), ("stock",), ("stock",), (), ()]
    assert [row.error for row in found if row.error] == ["UNAVAILABLE", "no reply"]


def test_the_page_needs_no_network_and_texts_stay_texts() -> None:
    scenes = {"success": Scene("sold out", 0.9, 0.9, EVENTS)}
    page = as_html(TEMPLATE, {"lanes": LANES, "stories": [story("tcc", scenes)]})
    assert not re.search(r"https?:|//[a-z]|\bsrc=|@import|url\(|\bfetch\(|\bimport\b\s*[({\"]", page)
    assert "<b>tea" not in page
    data = re.search(r'<script id="data" type="application/json">(.*?)</script>', page, re.DOTALL)
    assert data is not None
    assert json.loads(data[1])["stories"][0]["scenes"][0]["rows"][0]["text"] == "</script><b>tea</b>"


def test_each_scheme_has_a_description() -> None:
    assert all(len(about(scheme)) > 20 for scheme in SHOPS)
