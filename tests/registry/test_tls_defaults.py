"""Clients verify certificates without Python's strict mode, as tls:// does."""

import ssl

import pytest

from rpcfw.auth.jwks import KeyDownload
from rpcfw.registry.etcd import EtcdRegistry
from rpcfw.registry.redis.client import open_clients
from rpcfw.registry.store_connection import tls_context


@pytest.fixture(autouse=True)
def strict_by_default(monkeypatch):
    def create(*arguments, **options):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", create)


def check(context):
    assert not context.verify_flags & ssl.VERIFY_X509_STRICT
    assert context.verify_mode is ssl.CERT_REQUIRED
    assert context.check_hostname


def test_store_urls():
    check(tls_context("zookeeper://127.0.0.1", {}))


def test_etcd_without_a_context():
    check(EtcdRegistry(["https://127.0.0.1:2379"])._gateway._tls)


def test_key_downloads():
    check(KeyDownload("https://127.0.0.1/keys", None)._tls)


def test_the_context_of_a_user_is_not_changed():
    context = ssl.create_default_context()
    assert KeyDownload("https://127.0.0.1/keys", context)._tls.verify_flags & ssl.VERIFY_X509_STRICT


@pytest.mark.parametrize("query", ["", "&sentinel=main"])
async def test_redis_and_its_sentinels(query):
    # An option that no other test uses keeps these contexts apart in redis-py's cache.
    clients = open_clients(f"rediss://127.0.0.1?ssl_ciphers=HIGH{query}", 5)
    for client in (clients.redis, *clients.sentinels):
        check(client.connection_pool.make_connection().ssl_context.get())
    await clients.close()
