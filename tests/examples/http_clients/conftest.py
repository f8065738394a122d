"""The whole shop with authentication and CORS, and a web server for a page that calls it from another origin."""

import dataclasses
import http.server
import json
import queue
import threading
from pathlib import Path

import httpx
import pytest
from anyio.from_thread import start_blocking_portal

from examples.shop.launch import PASSWORDS, launched

HERE = Path(__file__).parent
TIMEOUT_S = 60.0
"""Only a hang takes this long."""


class PageHandler(http.server.BaseHTTPRequestHandler):
    """Serves page.html, and collects the results that the page posts back."""

    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Type", "text/html; charset=utf-8")
        self.end_headers()
        self.wfile.write((HERE / "page.html").read_bytes())

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(204)
        self.end_headers()
        self.server.results.put(json.loads(body))

    def log_message(self, *arguments):
        pass


@dataclasses.dataclass(frozen=True)
class Shop:
    """The base URLs of the services, and the tokens of a customer and a staff member."""

    catalog: str
    cart: str
    customer: str
    staff: str


def client(url, token="", transport=None):
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    return httpx.Client(
        base_url=url, headers=headers, transport=transport, timeout=TIMEOUT_S, trust_env=False
    )


@pytest.fixture(scope="module")
def pages():
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), PageHandler) as server:
        server.results = queue.Queue()
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


@pytest.fixture(scope="module")
def shop(tmp_path_factory, pages):
    starting = launched(tmp_path_factory.mktemp("shop"), [f"http://127.0.0.1:{pages.server_port}"])
    with start_blocking_portal() as portal, portal.wrap_async_context_manager(starting) as running:
        with client(running.url) as website:
            customer, staff = (
                website.post("/login", json={"name": name, "password": PASSWORDS[name]})
                .raise_for_status()
                .json()
                for name in ("ada", "grace")
            )
        yield Shop(running.apis["catalog"], running.apis["cart"], customer, staff)
