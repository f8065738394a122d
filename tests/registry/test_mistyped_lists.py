"""Typing errors in a server's URL are rejected wherever users write one, and similar correct URLs are not."""

import json

import pytest

import rpcfw
from rpcfw._client.url_options import client_endpoint, without_ignored_options
from rpcfw.registry import open_registry
from rpcfw.registry.listing_file import ListingFileError, read_listing

MISTYPED = [
    ("tcp://a:1?zone=a, tcp://b:2?zone=b", "tcp://b:2 follows the options"),
    ("tcp://a:1?zone=a tcp://b:2", "tcp://b:2 follows the options"),
    ("tcp://a:1?zone=a\ntcp://b:2", "tcp://b:2 follows the options"),
    ("tcp://a:1?zone=a;b:2", "b:2 follows the options"),
    ("tcp://a:1?zone=a&tcp://b:2", "tcp://b:2 follows the options"),
    ("tcp://a:1?zone=a,unix:///b.sock", "unix:///b.sock follows the options"),
    ("tcp://a:1?zone=a & weight=0", "remove the space"),
    ("tcp://a:1? weight=0", "remove the space"),
    ("tcp://a:1?weight =0", "remove the space"),
    ("tcp://a:1?zone= a", "remove the space"),
    ("tcp://a:1?zone=a # old", "remove the space"),
    ("tcp://a:1?zone=a,", "remove the comma"),
    ("tcp://a:1?zone=a,weight=0", "separate options with &"),
    ("tcp://a:1?zone=a, weight = 0", "separate options with &"),
    ("tcp://a:1?zone=a;weight=0", "separate options with &"),
    ("tcp://a:1?zone=a weight=0", "separate options with &"),
    ("tcp://a:1?zone=a?weight=0", "separate options with &"),
    ("tcp://a:1?zone=a&amp;weight=0", "separate options with &"),
    ("tcp:// a:1", "remove the space"),
    ("tcp://a :1", "remove the space"),
    ("tcp://a:1,", "remove the comma"),
    ("tcp://a,b:2", "a comma"),
    ("tcp://a:1/,tcp://b:2", "a comma"),
    ("tcp://a:1 tcp://b:2", "a space"),
    ("tcp://a:1;b:2", "a semicolon"),
    ("unix:///a.sock, unix:///b.sock", "a comma"),
    ("tcp://a", "missing port"),
    ("tcp://:1", "missing host"),
]


def listed(url):
    content = json.dumps({"services": {"shop.Stock": [url]}}).encode()
    (registration,) = read_listing("services.json", content).registrations("shop.Stock")
    return registration.endpoint


@pytest.mark.parametrize(("url", "reason"), MISTYPED)
def test_a_mistyped_url_is_rejected_with_the_cause(url, reason):
    with pytest.raises(ListingFileError, match=rf"line 1: shop.Stock: .*{reason}"):
        listed(url)
    with pytest.raises(ValueError, match=reason):
        rpcfw.connect(url)


@pytest.mark.parametrize(
    ("entry", "reason"),
    [
        ("10.0.0.1", "missing port"),
        ("stock.example?zone=a", "missing port"),
        ("[::1]", "missing port"),
        ("a:1,b:2", "a comma"),
        ("a:1, b:2", "a comma"),
        ("a:1,", "remove the comma"),
    ],
)
def test_a_mistyped_short_address_is_rejected_with_the_cause(entry, reason):
    with pytest.raises(ListingFileError, match=reason):
        listed(entry)


@pytest.mark.parametrize(
    ("rest", "reason"),
    [
        ("a:1,b:2?zone=a & weight=0", "remove the space"),
        ("a:1?zone=a b:2", "b:2 follows the options"),
        ("a:1 b:2", "separate the addresses with commas"),
        ("a:1;b:2", "separate the addresses with commas"),
        ("a,b:2", "missing port"),
    ],
)
def test_a_mistyped_static_url_is_rejected_with_the_cause(rest, reason):
    with pytest.raises(ValueError, match=reason):
        open_registry(f"static://{rest}")


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.toml", '[services]\nStock = [\n  "a:1"\n  "b:2",\n]'),
        ("a.toml", '[services]\nStock = ["a:1" "b:2"]'),
        ("a.json", '{"services": {"Stock": ["a:1" "b:2"]}}'),
    ],
)
def test_a_missing_comma_between_entries_is_named(name, text):
    with pytest.raises(ListingFileError, match="comma"):
        read_listing(name, text.encode())


@pytest.mark.parametrize(
    "url",
    [
        " tcp://a:1?zone=a ",
        "tcp://a:1/?canary&zone=",
        "tcp://a:1?tags=a,b&note=my old server, rack 2",
        "tcp://a:1?started=Monday 10:30",
        "tcp://a:1?peers=tcp://b:1,tcp://c:1&admin=http://a:80/?page=1",
        "tcp://a:1?subject=CN=a,O=b",
        "tcp://a:1?note=a%2Cb:2&tail=a%2C&padded=%20a&my%20name=a%3Bb=c",
        "tls://a:1?ca=C:/Program Files/shop/ca.pem&alpn=h2,http/1.1",
        "unix:///run/my shop, old/a.sock",
        "mem://my shop",
    ],
)
def test_a_correct_url_with_spaces_or_commas_is_accepted(url):
    assert str(listed(url)) == str(rpcfw.Endpoint.parse(url))


@pytest.mark.parametrize(
    "url", ["tcp://a:1?zone=a & weight=0", "unix:///my shop.sock?weight=3&zone=a,b:2", "tcp://a:1/,tcp://b:2"]
)
def test_a_stored_url_keeps_its_meaning(url):
    assert str(client_endpoint(without_ignored_options(url))) == str(rpcfw.Endpoint.parse(url))
