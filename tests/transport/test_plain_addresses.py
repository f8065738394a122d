"""An address that has a TLS option is encrypted or rejected, wherever the user writes it."""

import re
import ssl

import pytest

import rpcfw
import rpcfw.naming.replicated
from rpcfw._cli.console.command import _Site
from rpcfw._cli.output import CommandError
from rpcfw._cli.replication import addresses_of
from rpcfw._cli.targets import transports_of
from rpcfw._protocols.http.page_server import _parse_address as parse_page_address
from rpcfw.config import open_source
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from rpcfw.mcp import Mcp
from rpcfw.middleware import RedisIdempotencyStore
from rpcfw.registry import StaticRegistry, open_registry
from rpcfw.registry.etcd import EtcdRegistry
from rpcfw.registry.redis import RedisRegistry
from rpcfw.transport import TlsConfig, TlsTransport, default_transports
from tests.transport.issue import write_certificate


@rpcfw.service
class Payroll:
    async def salary(self) -> int:
        return 1000


PLACES = {
    "listen": (lambda url: rpcfw.serve(Payroll(), listen=url), "tls://"),
    "connect": (rpcfw.connect, "tls://"),
    "connect with an Endpoint": (lambda url: rpcfw.connect(rpcfw.Endpoint.parse(url)), "tls://"),
    "Http": (Http, "https://"),
    "Mcp": (Mcp, "https://"),
    "Grpc": (Grpc, "grpcs://"),
    "console": (lambda url: _Site(url, ()), "https://"),
    "server list": (lambda url: StaticRegistry([url]), "tls://"),
    "advertise": (lambda url: rpcfw.register(rpcfw.serve(Payroll()), "zeroconf://", advertise=url), "tls://"),
    "registry peers": (
        lambda url: rpcfw.naming.replicated.serve("tcp://127.0.0.1:1", peers=[url], data="unused"),
        "tls://",
    ),
    "--peers": (addresses_of, "tls://"),
}


@pytest.mark.parametrize("option", ["cert=server.pem", "ca=ca.pem", "verify_client=1"])
@pytest.mark.parametrize("place", PLACES)
def test_a_plain_address_with_a_tls_option_is_rejected(place, option):
    use, fix = PLACES[place]
    with pytest.raises(
        (ValueError, CommandError), match=f"is not encrypted, but has the option .*; use {fix}"
    ):
        use(f"tcp://127.0.0.1:1?{option}")


@pytest.mark.parametrize("address", ["udp://127.0.0.1:1", "unix:///run/payroll.sock", "grpc://127.0.0.1:1"])
@pytest.mark.parametrize("place", ["listen", "connect"])
def test_other_schemes_are_not_encrypted_either(place, address):
    with pytest.raises(ValueError, match="is not encrypted"):
        PLACES[place][0](f"{address}?ca=ca.pem")


async def test_a_name_is_not_bound_to_a_plain_address_with_a_tls_option():
    with pytest.raises(ValueError, match="is not encrypted"):
        async with rpcfw.naming.bind("rpcfw://127.0.0.1:1/payroll", "tcp://127.0.0.1:2?ca=ca.pem", Payroll):
            pass


def test_probes_and_metrics_take_no_options():
    with pytest.raises(ValueError, match="is not a host and a port"):
        parse_page_address("127.0.0.1:1?cert=server.pem")


@pytest.mark.parametrize(
    "url",
    [
        "static://127.0.0.1:1,127.0.0.1:2?ca=ca.pem",
        "dns://127.0.0.1:1/payroll.test:1?ca=ca.pem",
        "kubernetes://shop/payroll?api_server=http://127.0.0.1:1&ca=ca.pem",
    ],
)
@pytest.mark.parametrize(("plain", "fix"), [("", "scheme=tls"), ("&scheme=grpc", "scheme=grpcs")])
async def test_a_registry_gives_no_tls_option_to_plain_servers(url, plain, fix):
    with pytest.raises(ValueError, match=f"not encrypted, but have the option ca=; set {fix},"):
        open_registry(url + plain)
    await open_registry(f"{url}&{fix}").close()


async def test_a_file_lists_no_plain_address_with_a_tls_option(tmp_path, caplog):
    path = tmp_path / "services.toml"
    path.write_text('[services]\nPayroll = ["tcp://127.0.0.1:1?ca=ca.pem"]')
    async with rpcfw.connect(path.as_uri(), retry=None) as client:
        with pytest.raises(rpcfw.RpcError, match="is not encrypted"):
            await client.stub(Payroll).salary()
    assert "is not encrypted" in caplog.text


@pytest.mark.parametrize(
    ("use", "url"),
    [
        (open_registry, "redis://127.0.0.1:1?ca=ca.pem"),
        (open_source, "redis://127.0.0.1:1/settings?ca=ca.pem"),
        (RedisIdempotencyStore, "redis://127.0.0.1:1?cert=own.pem"),
        (RedisRegistry, "redis://127.0.0.1:1?ca=ca.pem"),
        (RedisRegistry, "redis://127.0.0.1:1?sentinel=main&ssl_ca_certs=ca.pem"),
    ],
)
def test_redis_requires_its_tls_scheme(use, url):
    with pytest.raises((ValueError, rpcfw.config.ConfigError), match="use the rediss:// scheme"):
        use(url)


async def test_etcd_requires_https_for_a_tls_context():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    with pytest.raises(ValueError, match="is not encrypted; use https://"):
        EtcdRegistry(["https://127.0.0.1:1", "http://127.0.0.1:2"], tls=context)
    await EtcdRegistry(["https://127.0.0.1:1"], tls=context).close()


@pytest.mark.parametrize(
    ("url", "fix", "fixed"),
    [
        ("tcp://127.0.0.1:1", "use tls://", "tls://127.0.0.1:1"),
        ("grpc://127.0.0.1:1", "use grpcs://", "grpcs://127.0.0.1:1"),
        ("static://127.0.0.1:1", "set scheme=tls", "static://127.0.0.1:1?scheme=tls"),
        ("dns:///shop.test:1?scheme=grpc", "set scheme=grpcs", "dns:///shop.test:1?scheme=grpcs"),
    ],
)
def test_the_tls_flags_of_commands_require_tls(url, fix, fixed, authority, tmp_path):
    own = write_certificate(authority, tmp_path, "127.0.0.1")
    with pytest.raises(CommandError, match=re.escape(f"{url} is not encrypted; {fix}, or remove --ca")):
        transports_of(own.ca, None, None, url)
    with pytest.raises(CommandError, match="or remove --cert"):
        transports_of(None, own.certificate, own.key, url)
    assert transports_of(own.ca, None, None, fixed)


async def test_labels_that_resemble_tls_options_are_accepted():
    async with (
        rpcfw.serve(Payroll(), listen="tcp://127.0.0.1:0?key=shard-1&hostname=a") as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        assert await client.stub(Payroll).salary() == 1000


async def test_http_with_its_tls_scheme_is_encrypted(authority, tmp_path):
    own = write_certificate(authority, tmp_path, "127.0.0.1")
    http = Http(f"https://127.0.0.1:0?cert={own.certificate}&key={own.key}")
    async with rpcfw.serve(Payroll(), protocols=[http]):
        assert http.endpoints[0].startswith("https://")


async def test_a_server_with_a_ca_says_whether_it_verifies_clients(authority, tmp_path):
    own = write_certificate(authority, tmp_path, "127.0.0.1")
    listen = f"tls://127.0.0.1:0?cert={own.certificate}&key={own.key}&ca={own.ca}"
    with pytest.raises(
        ValueError, match=r"would still accept clients without a certificate.*verify_client=1.*listen="
    ):
        await rpcfw.serve(Payroll(), listen=listen).start()
    async with (
        rpcfw.serve(Payroll(), listen=f"{listen}&verify_client=0") as server,
        rpcfw.connect(f"{server.endpoint}?ca={own.ca}") as client,
    ):
        assert await client.stub(Payroll).salary() == 1000


async def test_a_server_and_a_client_can_share_a_config_without_mutual_tls(authority, tmp_path):
    own = write_certificate(authority, tmp_path, "127.0.0.1")
    config = TlsConfig(own.certificate, own.key, own.ca, require_client_certificate=False)
    transports = {**default_transports(), "tls": TlsTransport(config)}
    async with (
        rpcfw.serve(Payroll(), listen="tls://127.0.0.1:0", transports=transports) as server,
        rpcfw.connect(server.endpoint, transports=transports) as client,
    ):
        assert await client.stub(Payroll).salary() == 1000
