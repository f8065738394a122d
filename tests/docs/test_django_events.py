"""The manual's Django view sends keep-alives, and frees its thread when the browser has left."""

import subprocess
import sys

import pytest

from tests.docs.pages import ROOT, blocks_of

pytestmark = pytest.mark.slow

(VIEW,) = [
    block.text for block in blocks_of(ROOT / "docs/recipes/web-frameworks.md") if "next_item" in block.text
]
PROGRAM = """
import asyncio, threading, urllib.request
from collections.abc import AsyncIterator
from wsgiref.simple_server import make_server

import rpcfw.blocking
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.urls import path

left = threading.Event()

@rpcfw.service("shop.Catalog")
class Catalog:
    async def watch_price(self, sku: str) -> AsyncIterator[int]:
        yield 250
        if sku == "tea":
            try:
                await asyncio.Event().wait()
            finally:
                left.set()

def lines_of(response):
    return filter(None, (line.decode().strip() for line in response))

settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["127.0.0.1"])
urlpatterns = [path("<sku>", prices)]
web = make_server("127.0.0.1", 0, get_wsgi_application())  # it has a single thread
threading.Thread(target=web.serve_forever, daemon=True).start()
browser = urllib.request.build_opener(urllib.request.ProxyHandler({}))
with rpcfw.blocking.serve(Catalog()) as server, rpcfw.blocking.connect(server.endpoint) as client:
    with browser.open(f"http://127.0.0.1:{web.server_port}/tea", timeout=20) as response:
        lines = lines_of(response)
        assert "data: 250" in lines
        assert next(lines) == ": keep-alive"
    assert left.wait(20)
    with browser.open(f"http://127.0.0.1:{web.server_port}/cake", timeout=20) as response:
        assert "data: 250" in [*lines_of(response)]
"""


def test_the_view_frees_its_thread_when_the_browser_leaves():
    view = VIEW.replace("timeout_s=15", "timeout_s=0.01")
    done = subprocess.run([sys.executable, "-c", view + PROGRAM], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
