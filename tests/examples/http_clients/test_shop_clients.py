"""Real HTTP clients against the shop: curl, httpx, Chromium and TypeScript, and nginx as a proxy."""

import json
import os
import shutil
import tempfile
from urllib.parse import urlencode

import httpx
import pytest

from examples.shop.payment import DECLINED_CARD
from tests.examples.http_clients.conftest import HERE, TIMEOUT_S, client
from tests.examples.http_clients.programs import nginx, run, started, wait_until
from tests.tools import NODE_MODULES

pytestmark = pytest.mark.integration

CHROMIUM_OPTIONS = [
    *(
        "--headless",
        "--disable-gpu",
        "--disable-quic",
        "--no-first-run",
        "--disable-sync",
        "--no-proxy-server",
    ),
    *("--disable-background-networking", "--disable-component-update", "--disable-dev-shm-usage"),
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost",
    *(["--no-sandbox"] if os.name == "posix" and os.geteuid() == 0 else []),
]


def curl(url, *arguments, token="", stdin=""):
    """Return the status of a request, and the JSON value on each line of the response."""
    login = ["--oauth2-bearer", token] if token else []
    output = run(
        "curl", "-q", "-sS", "--noproxy", "*", "-w", "\n%{http_code}", *login, *arguments, url, input=stdin
    )
    *lines, status = output.splitlines()
    return int(status), [json.loads(line) for line in lines if line]


def product_line(sku, name="tea"):
    return json.dumps({"sku": sku, "name": name, "price_cents": 5}) + "\n"


def test_curl_calls_methods_and_routes(shop):
    arguments = ("-d", '{"sku":"P00001"}', "-H", "Content-Type: application/json")
    product = {"sku": "P00001", "name": "tiny black bamboo bag", "price_cents": 8218}
    assert curl(f"{shop.catalog}/shop.Catalog/product", *arguments) == (200, [product])
    assert curl(f"{shop.catalog}/products/P00001") == (200, [product])
    status, (products,) = curl(f"{shop.catalog}/products?text=bag&limit=100", "--compressed")
    assert (status, len(products)) == (200, 100)
    assert curl(f"{shop.cart}/cart")[0] == 401
    assert curl(f"{shop.cart}/cart", token=shop.customer) == (200, [[]])


def test_curl_uploads_and_reads_streams(shop):
    upload = ("-T", "-", "-H", "Content-Type: application/x-ndjson")
    lines = product_line("C1") + product_line("C2")
    assert curl(f"{shop.catalog}/products", *upload, token=shop.customer, stdin=lines)[0] == 403
    assert curl(f"{shop.catalog}/products", *upload, token=shop.staff, stdin=lines) == (200, [2])
    assert curl(f"{shop.catalog}/products/C2/prices?limit=1", token=shop.customer) == (200, [{"result": 5}])


def test_httpx_places_and_pays_an_order(shop):
    with client(shop.cart, shop.staff) as cart:
        assert cart.put("/cart/P00001", json={"quantity": 2}).json()[0]["quantity"] == 2
        placed = cart.post("/orders")
        assert (placed.status_code, placed.json()["total_cents"]) == (201, 2 * 8218)
        order_id = placed.json()["order_id"]
        declined = cart.post(f"/orders/{order_id}/payment", json={"card": DECLINED_CARD})
        assert (declined.status_code, declined.json()["reason"]) == (402, "CARD_DECLINED")
        paid = cart.post(f"/orders/{order_id}/payment", json={"card": "4242"})
        assert paid.json() == {"order_id": order_id, "total_cents": 2 * 8218}
        assert cart.post("/orders").status_code == 409


def test_httpx_receives_typed_errors(shop):
    with client(shop.cart, shop.customer) as cart:
        unknown = cart.put("/cart/none", json={"quantity": 1})
        assert (unknown.status_code, unknown.json()["details"]) == (404, {"sku": "none"})
        assert cart.post("/orders/none/payment", json={"card": "4242"}).status_code == 404
        invalid = cart.put("/cart/P00001", json={"quantity": -1})
        assert (invalid.status_code, invalid.json()["details"]) == (400, {"field": "quantity"})
    with client(shop.cart, shop.customer + "x") as cart:
        assert cart.get("/cart").status_code == 401


@pytest.mark.parametrize(
    ("host", "expected"),
    [
        (
            "127.0.0.1",
            {
                "changed": 100,
                "denied": [403, "PERMISSION_DENIED"],
                "events": [100, 200, "end"],
                "anonymous": ["error"],
            },
        ),
        ("localhost", {"failed": "TypeError"}),
    ],
    ids=["allowed origin", "other origin"],
)
def test_chromium_uses_fetch_and_event_source_across_origins(shop, pages, tmp_path, host, expected):
    query = urlencode({"catalog": shop.catalog, "customer": shop.customer, "staff": shop.staff})
    url = f"http://{host}:{pages.server_port}/?{query}"
    with started("chromium", *CHROMIUM_OPTIONS, f"--user-data-dir={tmp_path}", url):
        assert pages.results.get(timeout=TIMEOUT_S) == expected


@pytest.fixture
def proxied(shop):
    """A staff member's client for the catalog, behind nginx with the configuration from the guide."""
    with tempfile.TemporaryDirectory() as folder:  # tmp_path can be too long for a Unix socket
        path = f"{folder}/nginx.sock"
        transport = httpx.HTTPTransport(uds=path)
        with (
            nginx(folder, f"unix:{path}", shop.catalog),
            client("http://shop.localhost", shop.staff, transport) as catalog,
        ):
            yield catalog


@pytest.mark.parametrize(
    ("accept", "line"), [("application/x-ndjson", '{{"result":{}}}'), ("text/event-stream", "data: {}")]
)
def test_nginx_forwards_each_item_of_a_stream_immediately(proxied, accept, line):
    proxied.put("/products/P00020/price", json={"price_cents": 1}).raise_for_status()
    with proxied.stream("GET", "/products/P00020/prices", headers={"Accept": accept}) as response:
        lines = (text for text in response.iter_lines() if text and not text.startswith(":"))
        for price in (1, 2, 3):  # the next item does not exist until this one has arrived
            assert next(lines) == line.format(price)
            proxied.put("/products/P00020/price", json={"price_cents": price + 1}).raise_for_status()


def test_nginx_streams_a_large_upload(proxied):
    name = "x" * 300_000

    def products():
        yield product_line("N0").encode()
        wait_until(lambda: proxied.get("/products/N0").status_code == 200)
        for number in range(1, 6):  # more than nginx's default limit of 1 MB
            yield product_line(f"N{number}", name).encode()

    response = proxied.put("/products", content=products(), headers={"Content-Type": "application/x-ndjson"})
    assert response.json() == 6
    assert proxied.get("/products/N5").json()["name"] == name


def test_a_generated_typescript_client_compiles_and_calls_the_shop(shop, tmp_path):
    (tmp_path / "node_modules").symlink_to(NODE_MODULES)
    shutil.copy(HERE / "client.mts", tmp_path)
    for name, url in (("catalog", shop.catalog), ("cart", shop.cart)):
        with client(url, shop.staff) as service:
            (tmp_path / f"{name}.json").write_bytes(service.get("/openapi.json").raise_for_status().content)
        run("openapi-typescript", f"{name}.json", "-o", f"{name}.ts", cwd=tmp_path)
    options = ("--strict", "--skipDefaultLibCheck", "--target", "es2022", "--module", "nodenext")
    run("tsc", *options, "client.mts", cwd=tmp_path)
    assert json.loads(run("node", "client.mjs", shop.catalog, shop.cart, shop.customer, cwd=tmp_path)) == {
        "name": "tiny red wool teapot",
        "quantity": 3,
        "emptied": [],
        "reason": "UNKNOWN_PRODUCT",
    }
