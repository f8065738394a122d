"""The DNS records that zeroconf writes and reads, without a network."""

from __future__ import annotations

import ipaddress
import random

import pytest
from zeroconf import DNSAddress, DNSIncoming, DNSOutgoing, DNSPointer, DNSRecord, DNSService, DNSText

from rpcfw._core.endpoint import Endpoint
from rpcfw.registry import Registration
from rpcfw.registry.zeroconf import ZeroconfRegistry
from rpcfw.registry.zeroconf.network import announcements_in
from rpcfw.registry.zeroconf.query import OneShotQuerier
from rpcfw.registry.zeroconf.records import TYPE, Announcement, Parts, query_ports_in, registration_of, txt_of

A, PTR, TXT, AAAA, SRV, IN = 1, 12, 16, 28, 33, 1
NAME, HOST = f"one.{TYPE}", "one.local."
IPV4, IPV6 = ipaddress.ip_address("10.0.0.1"), ipaddress.ip_address("fd00::1")


def decoded(*records: DNSRecord) -> dict[str, Announcement]:
    out = DNSOutgoing(0x8400)
    for record in records:
        out.add_answer_at_time(record, 0)
    return announcements_in(DNSIncoming(out.packets()[0]))


def test_the_records_of_a_registration_are_combined() -> None:
    assert decoded(
        DNSPointer(TYPE, PTR, IN, 30, NAME),
        DNSService(NAME, SRV, IN, 15, 0, 0, 7000, HOST),
        DNSText(NAME, TXT, IN, 30, b"\x03a=b"),
        DNSAddress(HOST, A, IN, 30, IPV4.packed),
        DNSAddress(HOST, AAAA, IN, 30, IPV6.packed),
    ) == {"one": Announcement(Parts(b"\x03a=b", 7000, (IPV4, IPV6)), ttl_s=15)}


def test_a_pointer_with_a_ttl_of_zero_is_a_goodbye() -> None:
    assert decoded(DNSPointer(TYPE, PTR, IN, 0, NAME)) == {"one": Announcement(goodbye=True)}


@pytest.mark.parametrize(
    "record",
    [
        pytest.param(DNSPointer(TYPE, PTR, IN, 15, NAME), id="only a pointer"),
        pytest.param(DNSPointer("_http._tcp.local.", PTR, IN, 0, NAME), id="goodbye of another type"),
        pytest.param(DNSPointer(TYPE, PTR, IN, 0, HOST), id="goodbye for another name"),
        pytest.param(DNSText(NAME, TXT, IN, 0, b"\x03a=b"), id="expired"),
        pytest.param(DNSText("one._http._tcp.local.", TXT, IN, 15, b"\x03a=b"), id="another type"),
        pytest.param(DNSText(f"sub.{NAME}", TXT, IN, 15, b"\x03a=b"), id="two labels"),
        pytest.param(DNSService(NAME, SRV, IN, 15, 0, 0, 7000, "two.local."), id="another host"),
        pytest.param(DNSAddress("one.example.", A, IN, 15, IPV4.packed), id="another domain"),
    ],
)
def test_unrelated_records_are_ignored(record: DNSRecord) -> None:
    assert decoded(record) == {}


def test_a_txt_record_carries_all_fields_and_ignores_unknown_ones() -> None:
    entry = Registration("shop.Orders", Endpoint.parse("tls://10.0.0.1:7000?weight=3&a%3Db=c"), "2", "i", 0.5)
    txt = txt_of(entry, "test") + b"\x06weight" + b"\x05new=1" * 2
    assert registration_of(txt, IPV4, 7000, "test") == entry
    assert registration_of(txt, IPV4, 7000, "") is None


@pytest.mark.parametrize("port", ["", "0", "65536", "-1", "²", "http"])
def test_an_invalid_query_port_is_ignored(port: str) -> None:
    string = f"queryport={port}".encode()
    assert query_ports_in(bytes([len(string)]) + string) == {5353}


def test_a_registration_with_too_many_bytes_of_labels_is_rejected() -> None:
    labels = "&".join(f"label{number}={'x' * 200}" for number in range(7))
    with pytest.raises(ValueError, match="exceeds the limit of 1,300 bytes; use fewer or shorter labels"):
        txt_of(Registration("shop.Orders", Endpoint.parse(f"tcp://10.0.0.1:7000?{labels}")), "")


@pytest.mark.parametrize("weight", ["٣", "+3", "1_0"])
def test_a_weight_has_only_ascii_digits(weight: str) -> None:
    strings = [each.encode() for each in ("txtvers=1", "service=a.B", "scheme=tcp", f"weight={weight}")]
    with pytest.raises(ValueError, match="weight must be a non-negative integer"):
        registration_of(b"".join(bytes([len(each)]) + each for each in strings), IPV4, 7000, "")


@pytest.mark.parametrize(
    ("id_offset", "flags", "port", "is_accepted"),
    [
        pytest.param(0, b"\x84\x00", 5353, True, id="answer"),
        pytest.param(0, b"\x84\x00", 5354, False, id="another port"),
        pytest.param(1, b"\x84\x00", 5353, False, id="another query"),
        pytest.param(0, b"\x00\x00", 5353, False, id="not a response"),
        pytest.param(0, b"", 5353, False, id="truncated"),
    ],
)
def test_only_answers_to_a_recent_one_shot_query_are_accepted(id_offset, flags, port, is_accepted):
    accepted: list[bytes] = []
    querier = OneShotQuerier(lambda data, source: accepted.append(data), random.Random(1))
    for _ in range(2):
        querier.query({})
    first_id = random.Random(1).getrandbits(16)
    querier.receive((first_id + id_offset).to_bytes(2) + flags, ("10.0.0.1", port))
    assert bool(accepted) is is_accepted


@pytest.mark.parametrize(
    "url", ["zeroconf://10.0.0.1/shop", "zeroconf://10.0.0.1:5353", "zeroconf://me@10.0.0.1"]
)
def test_a_url_has_only_a_host_and_options(url: str) -> None:
    with pytest.raises(ValueError, match="must not contain a port, a path or a user name"):
        ZeroconfRegistry.from_url(url)
