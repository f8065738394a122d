"""The Kubernetes registry against a scripted API server, for responses that a real one rarely sends."""

import asyncio
import contextlib
import json
import ssl
import subprocess
import sys

import pytest
import trustme
from aiohttp import web

import rpcfw
from rpcfw.grpc import Grpc
from rpcfw.registry import open_registry
from rpcfw.registry.kubernetes import KubernetesRegistry, api
from rpcfw.router import PreferZone
from tests.registry.kubernetes.cluster import endpoint_slice, pod, until

ONE, TWO = endpoint_slice("a", [pod("10.0.0.1")]), endpoint_slice("b", [pod("10.0.0.2")])


def event(kind, body):
    return json.dumps({"type": kind, "object": body}).encode() + b"\n"


class Scripted:
    """Lists `slices`. Each watch takes `steps`: bytes to send, a response to return, or None to end the stream."""

    def __init__(self):
        self.slices, self.steps, self.requests = [ONE], asyncio.Queue(), []

    async def handle(self, request):
        self.requests.append(request)
        if "watch" not in request.query:
            return web.json_response({"metadata": {"resourceVersion": "1"}, "items": self.slices})
        response = web.StreamResponse()
        while isinstance(step := await self.steps.get(), bytes):
            await response.prepare(request)
            await response.write(step)
        return response if step is None else step

    async def watch(self, path="default/greeter", query=""):
        self.registry = open_registry(f"kubernetes://{path}?api_server={self.url}&{query}")
        self.stack.push_async_callback(self.registry.close)
        self.snapshots = self.registry.watch("Greeter")
        return await self.next()

    async def next(self):
        async with asyncio.timeout(30):
            self.last = await anext(self.snapshots)
        return sorted(str(entry.endpoint).removeprefix("tcp://") for entry in self.last)

    async def listen(self, tls=None):
        site = web.TCPSite(self.runner, "127.0.0.1", 0, ssl_context=tls)
        await site.start()
        self.url = f"http{'s' if tls else ''}://127.0.0.1:{self.runner.addresses[-1][1]}"


@pytest.fixture(autouse=True)
def own_environment(monkeypatch, tmp_path):
    monkeypatch.setattr("rpcfw.registry.kubernetes.SERVICE_ACCOUNT", str(tmp_path))
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    monkeypatch.delenv("KUBERNETES_SERVICE_PORT", raising=False)


@pytest.fixture
async def kube():
    kube = Scripted()
    kube.runner = web.ServerRunner(web.Server(kube.handle, handler_cancellation=True), shutdown_timeout=0.1)
    await kube.runner.setup()
    async with contextlib.AsyncExitStack() as kube.stack:
        kube.stack.push_async_callback(kube.runner.cleanup)
        await kube.listen()
        yield kube


@pytest.mark.parametrize(
    ("states", "priorities"),
    [
        ([{}], [0]),
        ([{"ready": None}], [0]),
        ([{"ready": False}], []),
        ([{"ready": False, "serving": True}], []),
        ([{"ready": False, "serving": True, "terminating": True}], [1]),
        ([{"ready": False, "serving": False, "terminating": True}], []),
        ([{"ready": True, "serving": False}], [0]),  # publishNotReadyAddresses
        ([{"ready": True}, {"ready": False}], [0]),
        ([{"ready": False, "terminating": True}, {}, {"ready": False, "terminating": True}], [0]),
    ],
)
async def test_the_best_conditions_of_a_pod_in_any_slice_decide(kube, states, priorities):
    kube.slices = [endpoint_slice(str(n), [pod("10.0.0.1", **state)]) for n, state in enumerate(states)]
    await kube.watch()
    assert [entry.priority for entry in kube.last] == priorities


@pytest.mark.parametrize(
    ("port", "query", "expected"),
    [
        ("", "", "10.0.0.1:7000"),
        (":admin", "scheme=grpc", "grpc://10.0.0.1:81"),
        (":9000", "", "10.0.0.1:9000"),
        ("", "family=6", "[fd00::1]:7000"),
        ("", "scheme=tls", "tls://10.0.0.1:7000?hostname=greeter.default.svc"),
        ("", "scheme=grpcs&hostname=a.test&ca=ca.pem", "grpcs://10.0.0.1:7000?hostname=a.test&ca=ca.pem"),
    ],
)
async def test_the_url_selects_the_port_family_and_scheme(kube, port, query, expected):
    kube.slices = [
        endpoint_slice("a", [pod("10.0.0.1")], [("admin", 81), ("rpc", 7000)]),
        endpoint_slice("b", [pod("fd00::1")], [("", 7000)], family="IPv6"),
        endpoint_slice("c", [pod("a.test")], family="FQDN"),
        endpoint_slice("placeholder", None, None),
    ]
    assert await kube.watch(f"default/greeter{port}", query) == [expected]


@pytest.mark.parametrize(
    ("path", "query", "slices", "problem"),
    [
        ("shop/typo", "", [], "shop/typo has no EndpointSlices"),
        ("shop/greeter:web", "", [ONE], "no port named 'web' for tcp://; select one of its ports (rpc/TCP)"),
        ("shop/greeter", "scheme=udp", [ONE], "no port named 'rpc' for udp://"),
        ("shop/greeter", "family=6", [ONE], "no IPv6 addresses"),
    ],
)
async def test_an_empty_result_is_explained(kube, path, query, slices, problem):
    kube.slices = slices
    assert await kube.watch(path, query) == []
    assert problem in kube.registry.problem


@pytest.mark.slow
async def test_the_command_line_explains_a_misspelled_service(kube):
    kube.slices = []
    url = f"kubernetes://default/typo?api_server={kube.url}"
    command = [sys.executable, "-m", "rpcfw", "call", url, "Greeter.greet"]
    done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=60)
    assert "; the Service default/typo has no EndpointSlices" in done.stderr


async def test_a_pod_that_moves_between_slices_stays_listed(kube):
    await kube.watch()
    kube.steps.put_nowait(event("ADDED", endpoint_slice("b", [pod("10.0.0.1"), pod("10.0.0.2")])))
    assert await kube.next() == ["10.0.0.1:7000", "10.0.0.2:7000"]
    kube.steps.put_nowait(event("DELETED", ONE) + event("ADDED", endpoint_slice("c", [pod("10.0.0.3")])))
    assert await kube.next() == ["10.0.0.1:7000", "10.0.0.2:7000", "10.0.0.3:7000"]


async def test_a_large_event_may_arrive_in_pieces(kube):
    await kube.watch()
    pods = [{**pod(f"10.1.{n // 250}.{n % 250}"), "nodeName": "n" * 250} for n in range(1000)]
    data = event("MODIFIED", endpoint_slice("a", pods))
    kube.steps.put_nowait(data[:99])
    kube.steps.put_nowait(data[99:])
    assert len(await kube.next()) == 1000


@pytest.fixture
def tls(tmp_path):
    """The API server's TLS context. The service account trusts it."""
    authority, tls = trustme.CA(), ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert("127.0.0.1").configure_cert(tls)
    authority.cert_pem.write_to_path(tmp_path / "ca.crt")
    (tmp_path / "token").write_text("old\n")
    return tls


@pytest.mark.both_loops
async def test_a_watch_continues_after_the_server_has_closed_its_tls_connection(kube, tls, caplog):
    await kube.listen(tls)
    await kube.watch()
    await until(lambda: len(kube.requests) == 2)
    kube.slices = [TWO]
    last = web.Response()
    last.force_close()
    kube.steps.put_nowait(last)
    assert await kube.next() == ["10.0.0.2:7000"]
    assert not any(record.exc_info for record in caplog.records)


async def test_a_renewed_watch_resumes_from_the_bookmark_with_the_rotated_token(
    kube, tls, tmp_path, monkeypatch
):
    (tmp_path / "namespace").write_text("own\n")
    await kube.listen(tls)
    monkeypatch.setattr(api, "_MIN_WATCH_S", 0)
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    monkeypatch.setenv("KUBERNETES_SERVICE_PORT", kube.url.rpartition(":")[2])
    kube.url = ""
    await kube.watch("/greeter")
    await until(lambda: len(kube.requests) == 2)
    (tmp_path / "token").write_text("new\n")
    kube.steps.put_nowait(event("BOOKMARK", {"metadata": {"resourceVersion": "7"}}))
    kube.steps.put_nowait(None)
    await until(lambda: len(kube.requests) == 3)
    seen = [(each.query.get("resourceVersion"), each.headers["Authorization"]) for each in kube.requests]
    assert seen == [(None, "Bearer old"), ("1", "Bearer old"), ("7", "Bearer new")]
    assert "/namespaces/own/" in kube.requests[0].path
    assert not kube.registry._api._tls().verify_flags & ssl.VERIFY_X509_STRICT


async def test_the_token_is_not_sent_without_tls(kube, tmp_path):
    (tmp_path / "token").write_text("secret")
    await kube.watch()
    assert "Authorization" not in kube.requests[0].headers


@pytest.mark.parametrize(
    ("step", "logged"),
    [
        (lambda: event("ERROR", {"code": 410, "message": "too old resource version"}), ""),
        (lambda: web.Response(status=410), ""),
        (lambda: None, ""),
        (lambda: web.Response(status=502, text="<html>"), "status 502: Bad Gateway"),
        (lambda: web.Response(status=302, headers={"Location": "/elsewhere"}), "status 302"),
        (lambda: event("ERROR", {"code": 504, "message": "Too large resource version"}), "Too large"),
        (lambda: b"nonsense\n", "malformed"),
        (lambda: b"x" * 5000, "exceeds the limit"),
    ],
)
async def test_a_broken_watch_is_followed_by_a_new_list(kube, step, logged, caplog, monkeypatch):
    monkeypatch.setattr(api, "MAX_MESSAGE_BYTES", 4096)
    monkeypatch.setattr(api, "_MIN_WATCH_S", 60)
    await kube.watch()
    kube.slices = [TWO]
    kube.steps.put_nowait(step())
    assert await kube.next() == ["10.0.0.2:7000"]
    assert logged in caplog.text
    assert ("failed to watch" in caplog.text) == bool(logged)


async def test_throttling_delays_the_next_request_and_keeps_the_pods(kube, monkeypatch):
    pauses, sleep = [], asyncio.sleep
    monkeypatch.setattr(asyncio, "sleep", lambda delay: pauses.append(delay) or sleep(delay))
    await kube.watch()
    kube.steps.put_nowait(web.Response(status=429, headers={"Retry-After": "86400"}))
    await until(lambda: "status 429" in kube.registry.problem)
    assert int(max(pauses)) == 60
    assert len(await anext(kube.registry.watch("Other"))) == 1


@pytest.mark.slow
async def test_a_silent_connection_is_replaced(kube):
    kube.steps.put_nowait(b"\n")
    await kube.watch(query="watch_s=1&timeout_s=1")
    kube.slices = [TWO]
    assert await kube.next() == ["10.0.0.2:7000"]
    assert kube.requests[1].query["timeoutSeconds"] == "1"


@rpcfw.service
class Greeter:
    def __init__(self, name=""):
        self.name, self.entered, self.released = name, asyncio.Event(), asyncio.Event()

    async def hello(self) -> str:
        return self.name

    async def wait(self) -> str:
        self.entered.set()
        await self.released.wait()
        return self.name


@pytest.mark.slow_cases
@pytest.mark.parametrize("scheme", ["tcp", "tls", "grpc"])
@pytest.mark.parametrize("state", [{}, {"serving": True, "terminating": True}])
async def test_calls_stay_in_the_zone_until_its_pod_is_not_ready(kube, scheme, state, tmp_path):
    authority, near = trustme.CA(), Greeter("a")
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    authority.issue_cert("greeter.default.svc").private_key_and_cert_chain_pem.write_to_path(
        tmp_path / "pod.pem"
    )
    listen = f"tls://127.0.0.1:0?cert={tmp_path}/pod.pem" if scheme == "tls" else "tcp://127.0.0.1:0"
    kube.slices = []
    for greeter in (near, Greeter("b")):
        server = await kube.stack.enter_async_context(
            rpcfw.serve(greeter, listen=listen, protocols=[Grpc()] if scheme == "grpc" else [])
        )
        ports = [("rpc", rpcfw.Endpoint.parse(server.endpoint).port)]
        kube.slices.append(endpoint_slice(greeter.name, [pod("127.0.0.1", zone=greeter.name)], ports))
    url = f"kubernetes://default/greeter?api_server={kube.url}&scheme={scheme}"
    url += f"&ca={tmp_path}/ca.pem" if scheme == "tls" else ""
    options = rpcfw.ClusterOptions(routers=[PreferZone("a")], stale_node_grace_s=3600)
    async with rpcfw.connect(url, cluster=options) as client, asyncio.timeout(30):
        await client.ready(Greeter, nodes=2)
        stub = client.stub(Greeter)
        assert {await stub.hello() for _ in range(10)} == {"a"}
        running = asyncio.ensure_future(stub.wait())
        await near.entered.wait()
        kube.slices[0]["endpoints"][0]["conditions"] = {"ready": False, **state}
        kube.steps.put_nowait(event("MODIFIED", kube.slices[0]))
        while await stub.hello() != "b":
            pass
        assert {await stub.hello() for _ in range(10)} == {"b"}
        near.released.set()
        assert await running == "a"


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("greeter", "invalid Service name ''"),
        ("shop/a,b=c", "invalid Service name 'a,b=c'"),
        ("../greeter?api_server=http://127.0.0.1:1", "invalid namespace '..'"),
        ("shop/greeter:0", "between 1 and 65535, got 0"),
        ("shop/greeter?scheme=unix", "got 'unix'"),
        ("shop/greeter?family=5", "got '5'"),
        ("shop/greeter?watch_s=nan", "got 'nan'"),
        ("shop/greeter?zone=a", "unknown option zone"),
        ("shop/greeter", "KUBERNETES_SERVICE_HOST is not set"),
        ("shop/greeter?api_server=127.0.0.1", "api_server must be a URL"),
        ("shop/greeter?api_server=https://127.0.0.1:1", "automountServiceAccountToken"),
    ],
)
def test_invalid_settings_are_rejected(url, message):
    with pytest.raises(ValueError, match=message):
        open_registry(f"kubernetes://{url}")


def test_an_ipv6_api_server_gets_brackets(monkeypatch, tmp_path):
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "::1")
    for name in ("token", "ca.crt"):
        (tmp_path / name).touch()
    assert KubernetesRegistry("shop", "greeter")._url == "https://[::1]:443"


@pytest.mark.parametrize("port", ["", ":rpc", ":7000"])
@pytest.mark.parametrize("own", [[("rpc", 7000)], [("rpc", 7000), ("metrics", 9090)]])
async def test_a_slice_without_the_port_is_not_called(kube, port, own):
    kube.slices = [
        endpoint_slice("a", [pod("10.0.0.1")], own),
        endpoint_slice("b", [pod("10.0.0.2")], [("metrics", 9090)]),
    ]
    assert await kube.watch(f"default/greeter{port}") == ["10.0.0.1:7000"]


@pytest.mark.parametrize("old", ["", "grpc"])
async def test_renaming_the_only_port_keeps_all_pods(kube, old):
    kube.slices = [
        endpoint_slice("a", [pod("10.0.0.1")], [(old, 7000)]),
        endpoint_slice("b", [pod("10.0.0.2")], [("api", 7000)]),
    ]
    assert await kube.watch("default/greeter") == ["10.0.0.1:7000", "10.0.0.2:7000"]


async def test_unchanged_pods_keep_their_registrations(kube):
    kube.slices = [ONE, TWO]
    await kube.watch()
    before = kube.last
    kube.steps.put_nowait(event("MODIFIED", endpoint_slice("a", [pod("10.0.0.1"), pod("10.0.0.3")])))
    assert len(await kube.next()) == 3
    assert set(map(id, before)) < set(map(id, kube.last))


@pytest.mark.parametrize(
    ("left", "expected"),
    [
        (("metrics", 9090), []),
        (("api", 7001), ["10.0.0.1:7001"]),
        (("rpc", 7001), ["10.0.0.1:7001"]),
    ],
)
async def test_a_port_that_was_beside_rpc_is_not_called_when_it_is_left_alone(kube, left, expected, caplog):
    kube.slices = [endpoint_slice("a", [pod("10.0.0.1")], [("rpc", 7000), ("metrics", 9090)])]
    assert await kube.watch() == ["10.0.0.1:7000"]
    kube.steps.put_nowait(event("MODIFIED", endpoint_slice("a", [pod("10.0.0.1")], [left])))
    assert await kube.next() == expected
    assert ("no port named 'rpc'" in caplog.text) == (not expected)
