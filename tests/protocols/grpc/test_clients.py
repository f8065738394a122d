"""Real gRPC clients against the example warehouse: grpcio, grpcurl and Connect in Chromium, and nginx as a proxy.

tests/examples/test_grpc.py covers @grpc/grpc-js.
"""

import asyncio
import http.server
import json
import os
import queue
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

import pytest
import trustme

import rpcfw
from examples.grpc.warehouse import Delivery, Product, UnknownProduct, Warehouse
from rpcfw.grpc import Grpc
from tests.docs.pages import ROOT, blocks_of
from tests.examples.http_clients.conftest import TIMEOUT_S, PageHandler
from tests.examples.http_clients.programs import run, started, wait_until
from tests.examples.http_clients.test_shop_clients import CHROMIUM_OPTIONS
from tests.tools import NODE_MODULES, program

pytestmark = pytest.mark.integration

PEERS = Path(__file__).parent / "peers"
RESULTS = {"unary": 3, "stream": ["coffee", "tea"]}
NGINX_CONFIG = """
daemon off;
master_process off;
user root;  # some builds default to a group that Debian lacks; ignored unless nginx starts as root
pid nginx.pid;
events {{}}
http {{
    access_log off;
    {temporary_paths}
    server {{
        listen unix:{socket} http2;
        {location}
    }}
}}
"""


@pytest.fixture(scope="module")
def compiled(tmp_path_factory):
    """A folder with protoc's Python stubs and descriptor set for the generated .proto file."""
    folder = tmp_path_factory.mktemp("compiled")
    outputs = ("--python_out=.", "--grpc_python_out=.", "--descriptor_set_out=shop.binpb")
    protos = f"-I{ROOT}/examples/grpc/protos"
    run(sys.executable, "-m", "grpc_tools.protoc", protos, *outputs, "shop.proto", cwd=folder)
    return folder


@pytest.fixture
async def address():
    async with rpcfw.serve(Warehouse(), protocols=[Grpc()]) as server:
        yield f"127.0.0.1:{server.endpoint.port}"


@pytest.mark.parametrize("scheme", ["tcp", "tls"])
async def test_grpcio_calls_with_compiled_stubs(compiled, tmp_path, scheme):
    listen, options = f"{scheme}://127.0.0.1:0", []
    if scheme == "tls":
        authority = trustme.CA()
        authority.cert_pem.write_to_path(tmp_path / "ca.pem")
        authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(tmp_path / "own.pem")
        listen, options = f"{listen}?cert={tmp_path}/own.pem", [tmp_path / "ca.pem"]
    environment = {**os.environ, "PYTHONPATH": str(compiled), "no_grpc_proxy": "127.0.0.1"}
    async with rpcfw.serve(Warehouse(), listen=listen, protocols=[Grpc()]) as server:
        command = (sys.executable, PEERS / "grpcio_client.py", f"127.0.0.1:{server.endpoint.port}", *options)
        output = await asyncio.to_thread(run, *command, env=environment)
    assert json.loads(output) == {**RESULTS, "error": ["NOT_FOUND", "milk"]}


async def test_grpcurl_calls_through_reflection(address):
    async def grpcurl(*arguments, data=""):
        command = [program("grpcurl"), "-plaintext", "-d", data, address, *arguments]
        return await asyncio.to_thread(
            subprocess.run, command, capture_output=True, text=True, timeout=TIMEOUT_S
        )

    async def output_of(*arguments, data=""):
        done = await grpcurl(*arguments, data=data)
        assert done.returncode == 0, done.stderr
        return "".join(done.stdout.split())

    assert "shop.Warehouse" in await output_of("list")
    assert "rpcRestock(stream.shop.RestockRequest)" in await output_of("describe", "shop.Warehouse")
    coffee, tea = '{"sku":"coffee","stock":"12"}', '{"sku":"tea","stock":"3"}'
    assert await output_of("shop.Warehouse/GetProduct", data='{"sku":"tea"}') == tea
    assert await output_of("shop.Warehouse/ListProducts") == coffee + tea
    assert await output_of("grpc.health.v1.Health/Check") == '{"status":"SERVING"}'
    failed = await grpcurl("shop.Warehouse/GetProduct", data='{"sku":"milk"}')
    assert "Code: NotFound" in failed.stderr
    assert '"sku": "milk"' in failed.stderr


class ScriptPageHandler(PageHandler):
    """Serves a page that runs the server's `script`."""

    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Type", "text/html; charset=utf-8")
        self.end_headers()
        self.wfile.write(f'<!doctype html><script type="module">{self.server.script}</script>'.encode())


@pytest.fixture
def page(compiled):
    """A web server for the page that uses Connect."""
    shutil.copy(PEERS / "connect_page.mjs", compiled)
    (compiled / "node_modules").symlink_to(NODE_MODULES)
    options = ("--bundle", "--format=esm", "--loader:.binpb=binary")
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), ScriptPageHandler) as server:
        server.script = run("esbuild", "connect_page.mjs", *options, cwd=compiled)
        server.results = queue.Queue()
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


async def test_chromium_calls_with_connect_and_grpc_web_across_origins(page, tmp_path):
    origin = f"http://127.0.0.1:{page.server_port}"
    async with rpcfw.serve(Warehouse(), protocols=[Grpc(cors_origins=[origin])]) as server:
        url = f"{origin}/?server=http://127.0.0.1:{server.endpoint.port}"
        with started("chromium", *CHROMIUM_OPTIONS, f"--user-data-dir={tmp_path}", url):
            results = await asyncio.to_thread(page.results.get, timeout=TIMEOUT_S)
    expected = {**RESULTS, "error": ["NotFound", "milk"]}
    assert results == dict.fromkeys(("Connect, JSON", "Connect, binary", "gRPC-Web"), expected)


@pytest.fixture
async def proxied(address):
    """A stub for the warehouse, behind nginx with the configuration from the manual."""
    (location,) = [
        block.text
        for block in blocks_of(ROOT / "docs/operations/load-balancers.md")
        if "grpc_pass" in block.text
    ]
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    with tempfile.TemporaryDirectory() as folder:  # tmp_path can be too long for a Unix socket
        path = f"{folder}/nginx.sock"
        config = NGINX_CONFIG.format(
            temporary_paths="".join(f"{kind}_temp_path {kind};" for kind in kinds),
            socket=path,
            location=location.replace("shop_grpc", address),
        )
        Path(folder, "nginx.conf").write_text(config)

        def is_listening():
            assert nginx.poll() is None
            with socket.socket(socket.AF_UNIX) as probe:
                return probe.connect_ex(path) == 0

        with started("nginx", "-p", folder, "-c", "nginx.conf", "-e", "stderr") as nginx:
            wait_until(is_listening)
            async with rpcfw.connect(f"unix://{path}?protocol=grpc") as client:
                yield rpcfw.with_options(client.stub(Warehouse), timeout_s=TIMEOUT_S)


async def test_nginx_forwards_each_item_immediately_in_both_directions(proxied):
    answered, stocks = asyncio.Queue(), []

    async def deliveries():
        for sku in ("tea", "tea", "x" * 2_000_000):  # the last one exceeds nginx's default limit of 1 MB
            yield Delivery(sku, 1)
            await answered.get()  # the next item does not exist until this one has been answered

    async for product in proxied.restock(deliveries()):
        stocks.append(product.stock)
        answered.put_nowait(None)
    assert stocks == [4, 5, 1]


async def test_nginx_forwards_results_and_declared_errors(proxied):
    assert await proxied.get_product("tea") == Product("tea", 3)
    with pytest.raises(UnknownProduct, match="milk"):
        await proxied.get_product("milk")
