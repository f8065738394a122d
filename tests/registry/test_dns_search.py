"""The system's hosts file, and its search list as in a Kubernetes pod."""

import dns.asyncresolver
import dns.name
import pytest

from rpcfw.registry import open_registry
from rpcfw.registry.dns.endpoints import DnsOptions, Finder
from rpcfw.registry.dns.lookup import DnsResolver, LookupFailed
from tests.registry.name_server import own_name_server
from tests.registry.test_dns import first, opened


@pytest.fixture(autouse=True)
def hosts_file(tmp_path, monkeypatch):
    path = tmp_path / "hosts"
    monkeypatch.setattr("rpcfw.registry.dns.lookup._HOSTS", str(path), raising=False)
    return path


@pytest.fixture
async def names(monkeypatch):
    async with own_name_server() as server:
        resolver = dns.asyncresolver.Resolver(configure=False)
        resolver.port = server.port
        resolver.nameservers = ["127.0.0.1"]
        resolver.search = [dns.name.from_text("one"), dns.name.from_text("two")]
        resolver.ndots = 5
        monkeypatch.setattr(DnsResolver, "_configured", lambda _: resolver)
        yield server


async def hosts(name="shop.test", port=7000):
    found = await Finder(name, port, DnsResolver(timeout_s=30), DnsOptions()).find()
    return [endpoint.host for endpoint, _ in found.endpoints]


@pytest.mark.parametrize("failing", [set(), {"shop.test.one"}])
@pytest.mark.parametrize("name", ["shop.test", "shop.test.two"])
@pytest.mark.parametrize(("kind", "address"), [("A", "127.0.0.1"), ("AAAA", "::1")])
async def test_an_empty_or_failing_search_domain_is_skipped(names, failing, name, kind, address):
    await names.serve([("shop.test.one", "TXT", "other"), (name, kind, address)])
    names.failing = failing
    assert await hosts() == [address]


@pytest.mark.parametrize("failing", ["shop.test.one", "shop.test"])
async def test_a_failure_is_not_reported_as_an_empty_result(names, failing):
    await names.serve([("shop.test.two", "TXT", "other")])
    names.failing = {failing}
    with pytest.raises(LookupFailed, match="SERVFAIL"):
        await hosts()


async def test_an_ipv6_host_takes_precedence_over_a_later_domain(names):
    await names.serve([("shop.test.one", "AAAA", "::1"), ("shop.test.two", "A", "127.0.0.1")])
    assert await hosts() == ["::1"]


async def test_srv_targets_do_not_use_the_search_list(names):
    await names.serve(
        [
            ("_shop._tcp.two", "SRV", "1 1 7000 a.test."),
            ("a.test", "A", "127.0.0.1"),
            ("a.test.one", "A", "127.0.0.9"),
        ]
    )
    assert await hosts("_shop._tcp", None) == ["127.0.0.1"]


@pytest.mark.posix(reason="Windows has no resolv.conf")
@pytest.mark.parametrize("first_records", [[], [("shop.one", "A", "127.0.0.1")]], ids=["unknown", "known"])
async def test_a_changed_resolv_conf_applies_to_the_next_lookup(first_records, tmp_path, monkeypatch):
    configured, path = DnsResolver._configured, tmp_path / "resolv.conf"

    def on_test_port(self):
        resolver = configured(self)
        resolver.port = server.port
        return resolver

    monkeypatch.setattr("rpcfw.registry.dns.lookup._RESOLV_CONF", str(path))
    monkeypatch.setattr(DnsResolver, "_configured", on_test_port)
    async with own_name_server() as server:
        await server.serve([*first_records, ("shop.office", "A", "127.0.0.2")])
        resolver = DnsResolver(timeout_s=30)
        path.write_text("nameserver 127.0.0.1\nsearch one\n")
        assert len((await resolver.addresses("shop", "A")).records) == len(first_records)
        path.write_text("nameserver 127.0.0.1\nsearch office\n")
        assert (await resolver.addresses("shop", "A")).records == ("127.0.0.2",)


HOSTS = b"""\xef\xbb\xbf127.0.0.2\tStock.test stock  # caf\xe9 shop.test\r
127.0.0.3 stock.test
127.0.0.3 stock.test
#127.0.0.4 stock.test
nonsense stock.test

::1 six.test stock
"""


@pytest.mark.parametrize(
    ("target", "addresses"),
    [
        ("localhost:1", ["127.0.0.1"]),
        ("LOCALHOST.:1?family=any", ["127.0.0.1", "[::1]"]),
        ("127.0.0.9:1", ["127.0.0.9"]),
        ("127.0.0.9:1?family=any", ["127.0.0.9"]),
        ("[::1]:1", ["[::1]"]),
        ("stock.test:1", ["127.0.0.2", "127.0.0.3"]),
        ("STOCK:1", ["127.0.0.2"]),
        ("stock:1?family=6", ["[::1]"]),
        ("six.test:1", ["[::1]"]),
    ],
)
async def test_local_names_and_addresses_need_no_query(names, hosts_file, target, addresses):
    hosts_file.write_bytes(HOSTS)
    assert await first(open_registry(f"dns:///{target}")) == [f"tcp://{address}:1" for address in addresses]
    assert names.query_received == []


async def test_a_changed_hosts_file_applies_to_the_next_lookup(names, hosts_file):
    await names.serve([("shop.test", "A", "127.0.0.1")])
    resolver = DnsResolver(timeout_s=30)
    for content, address in [(HOSTS, "127.0.0.1"), (b"127.0.0.5 shop.test", "127.0.0.5"), (b"", "127.0.0.1")]:
        hosts_file.write_bytes(content)
        assert (await resolver.addresses("shop.test", "A")).records == (address,)


async def test_the_hosts_file_applies_to_srv_targets(names, hosts_file):
    hosts_file.write_bytes(HOSTS)
    await names.serve([("_shop._tcp.two", "SRV", "1 1 7000 stock.")])
    assert await hosts("_shop._tcp", None) == ["127.0.0.2"]


async def test_a_name_server_in_the_url_replaces_the_hosts_file(names, hosts_file):
    hosts_file.write_bytes(HOSTS)
    await names.serve([("stock.test", "A", "127.0.0.8")])
    assert await first(opened(names, "stock.test:1")) == ["tcp://127.0.0.8:1"]
    assert await first(opened(names, "127.0.0.9:1")) == ["tcp://127.0.0.9:1"]
