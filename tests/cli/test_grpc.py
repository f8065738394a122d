"""The gRPC options of `rpcfw run`, and the commands that call a gRPC server."""

import json
import signal
import subprocess
import sys

import httpx
import pytest
import trustme

from rpcfw._cli import targets
from tests.cli.conftest import TIMEOUT_S, processes
from tests.protocols.grpc.library import compile_pool, grpcio_server
from tests.transport.issue import write_certificate

ANY_PORT = ("--listen", "tcp://127.0.0.1:0")
TOKEN = "a-token-that-is-long-enough-0123456789"
APP = '''
import datetime, enum, os, rpcfw
from collections.abc import AsyncIterator

class Tone(enum.Enum):
    WARM = "warm"

class Rude(rpcfw.ServiceError, code=rpcfw.Code.FAILED_PRECONDITION):
    word: str

@rpcfw.service("demo.Greeter")
class Greeter:
    """Greets people."""

    @rpcfw.method(raises=[Rude])
    async def hello(self, name: str, tone: Tone, wait: datetime.timedelta) -> str:
        """Return a greeting."""
        if name == "fool":
            raise Rude(name)
        if name == "lost":
            from google.rpc.error_details_pb2 import ResourceInfo
            rpcfw.grpc.add_trailers([("trace", "7")])
            raise rpcfw.grpc.error_with_details(rpcfw.Code.NOT_FOUND, "gone", ResourceInfo(resource_name="ada"))
        return f"{name} {tone.value} {wait.total_seconds()} {os.getpid()}"

    async def double(self, numbers: AsyncIterator[int]) -> AsyncIterator[int]:
        async for number in numbers:
            yield number * 2
'''
GUARDED = f"""
import app, rpcfw
from rpcfw.auth import Login, Principal, StaticTokens
server = rpcfw.serve(app.Greeter(), middleware=[Login(StaticTokens({{{TOKEN!r}: Principal("ada")}}))])
"""
HELLO = ("demo.Greeter.Hello", "name=Ada", "tone=TONE_WARM", "wait=1.5")
BOOK = {
    "title": "Dune",
    "copies": 2**62,
    "weight": 0.1,
    "scan": "base64:/wA=",
    "cover": "CLOTH",
    "authors": [{"name": "Frank", "born": "1920-10-08T00:00:00+00:00"}],
    "editions": {"1": "PAPER", "2": 7},
    "from": "",
    "loan": "PT1.5S",
    "notes": {"a": [1, None, "b"]},
    "pages": 0,
}
EMPTY_BOOK = {
    "title": "",
    "copies": 0,
    "weight": 0.0,
    "scan": "base64:",
    "cover": "PAPER",
    "authors": [],
    "editions": {},
}

pytestmark = pytest.mark.slow
integration = pytest.mark.integration


@pytest.fixture(autouse=True)
def _late_notice(monkeypatch):
    monkeypatch.setattr(targets, "_SILENT_S", 2.0)


@pytest.fixture
def app(folder):
    (folder / "app.py").write_text(APP)
    return "app.py"


@pytest.fixture(scope="module")
def ours(tmp_path_factory):
    """The URL of a port on which rpcfw serves only gRPC."""
    folder = tmp_path_factory.mktemp("ours")
    (folder / "app.py").write_text(APP)
    with processes(folder) as start:
        yield printed(start("run", "app.py", *ANY_PORT, "--grpc-listen", "127.0.0.1:0"), "gRPC: ")


@pytest.fixture(scope="module")
def pool(tmp_path_factory):
    return compile_pool(tmp_path_factory.mktemp("library"))


@pytest.fixture(scope="module")
def theirs(pool):
    with grpcio_server(pool) as url:
        yield url


def printed(running, label):
    return running.wait_for(label).removeprefix(label)


def pid_at(rpcfw, url, *options):
    done = rpcfw("call", url, *HELLO, *options)
    assert done.code == 0, done.err
    text, _, pid = json.loads(done.out)["value"].rpartition(" ")
    assert text == "Ada warm 1.5"
    return int(pid)


# rpcfw run


def test_grpc_shares_the_port_with_tls_and_a_token(start, app, folder, rpcfw):
    tls = write_certificate(trustme.CA(), folder, "127.0.0.1")
    (folder / "guarded.py").write_text(GUARDED)
    (folder / "token").write_text(TOKEN)
    listen = f"tls://127.0.0.1:0?cert={tls.certificate}&key={tls.key}&ca={tls.ca}&verify_client=no"
    running = start("run", "guarded:server", "--listen", listen, "--grpc")
    endpoint, pid = running.serving()
    url = printed(running, "gRPC: ")
    assert url == endpoint.replace("tls:", "grpcs:")
    assert pid_at(rpcfw, url, "--ca", str(tls.ca), "--token-file", "token") == pid
    assert "UNAUTHENTICATED" in rpcfw("list", url, "--ca", str(tls.ca)).err
    running.signal(signal.SIGTERM)
    assert running.code() == 0


def test_workers_share_a_separate_port_and_the_browser_options(start, app):
    options = (
        "--grpc-listen",
        "127.0.0.1:0",
        "--cors-origin",
        "https://a.example",
        "--allowed-host",
        "b.example",
    )
    running = start("run", app, *ANY_PORT, "--workers", "2", *options)
    (_, first), (_, second) = running.serving(), running.serving()
    url = printed(running, "gRPC: ").replace("grpc:", "http:") + "/demo.Greeter/Hello"
    request = {"name": "Ada", "tone": "TONE_WARM", "wait": "1s"}
    with httpx.Client(trust_env=False, timeout=TIMEOUT_S, headers={"connection": "close"}) as client:
        assert {int(client.post(url, json=request).json()["value"].split()[-1]) for _ in range(40)} == {
            first,
            second,
        }
        allowed = client.post(url, json=request, headers={"origin": "https://a.example"})
        assert allowed.headers["access-control-allow-origin"] == "https://a.example"
        hosts = ("b.example", "c.example")
        assert [client.post(url, json=request, headers={"host": host}).status_code for host in hosts] == [
            200,
            403,
        ]
    running.signal(signal.SIGTERM)
    assert running.code() == 0
    assert "HTTP: " not in running.text


def test_reload_keeps_the_grpc_port(start, app, folder, rpcfw):
    running = start("run", app, *ANY_PORT, "--reload", "--grpc-listen", "127.0.0.1:0")
    url = printed(running, "gRPC: ")
    (folder / app).write_text(APP + "# changed\n")
    _, pid = running.serving()
    assert pid_at(rpcfw, url) == pid


@pytest.mark.parametrize(
    ("source", "option", "message"),
    [
        (
            APP.replace("def hello", "def héllo"),
            "--grpc",
            "demo.Greeter/héllo: protobuf requires an ASCII name",
        ),
        (APP, "--grpc-listen=nowhere", "--grpc-listen: "),
        (
            APP + "server = rpcfw.serve(Greeter(), protocols=[rpcfw.grpc.Grpc()])",
            "--grpc-listen=127.0.0.1:0",
            "--grpc-listen cannot be used because app.py already configures gRPC; use Grpc(listen=...) there",
        ),
    ],
    ids=["unsupported", "address", "configured"],
)
def test_a_server_that_cannot_start_prints_one_line(start, folder, source, option, message):
    (folder / "app.py").write_text(source)
    running = start("run", "app.py", *ANY_PORT, option)
    assert running.code() in (1, 2)
    (line,) = running.lines
    assert line.startswith(f"error: {message}")


@pytest.mark.parametrize("arguments", [["run", "app.py", *ANY_PORT, "--grpc"], ["list", "URL"]])
def test_a_missing_extra_is_named(app, ours, arguments):
    script = "import sys; sys.modules['ngh2'] = None; from rpcfw._cli.main import main; main()"
    command = [sys.executable, "-c", script, *(ours if each == "URL" else each for each in arguments)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert (done.returncode, done.stderr) == (
        1,
        "error: gRPC requires the grpc extra; run `pip install 'rpcfw[grpc]'`\n",
    )


# Calling an rpcfw server


def test_a_failed_call_shows_its_details_and_trailers(rpcfw, ours):
    arguments = ("call", ours, HELLO[0], "name=lost", *HELLO[2:])
    lines = rpcfw(*arguments, "--show-metadata").err.splitlines()
    assert "trace: 7" in lines
    assert lines[-2:] == ["error: NOT_FOUND: gone", '  google.rpc.ResourceInfo: {"resource_name": "ada"}']
    details = json.loads(rpcfw(*arguments, "--json").err)["details"]
    assert details == {"grpc_details": [["google.rpc.ResourceInfo", {"resource_name": "ada"}]]}


def test_list_and_describe_show_docstrings_and_omit_the_standard_services(rpcfw, ours):
    listed = json.loads(rpcfw("list", ours, "--json").out)
    assert listed == [
        {"name": "demo.Greeter", "version": "", "methods": ["Hello", "Double"], "doc": "Greets people."}
    ]
    described = rpcfw("describe", ours, "demo.Greeter.Hello").out
    assert "Return a greeting.\n\n        Errors: Rude\n" in described
    assert "protobuf" not in json.loads(rpcfw("describe", ours, "demo.Greeter", "--json").out)


def test_call_sends_a_stream_and_reports_a_declared_error(rpcfw, ours):
    assert rpcfw("call", ours, "demo.Greeter/Double", stdin='{"numbers": 1}\n{"numbers": 2}\n').out == (
        '{"value": 2}\n{"value": 4}\n'
    )
    done = rpcfw("call", ours, HELLO[0], "name=fool", *HELLO[2:])
    assert done.code == 1
    assert done.err.startswith("error: FAILED_PRECONDITION: Rude")


def test_the_native_scheme_at_a_grpc_port_suggests_the_grpc_scheme(rpcfw, ours):
    assert rpcfw("list", ours.replace("grpc:", "tcp:")).err.endswith("use grpc:// for a gRPC server\n")


def test_a_registry_can_list_grpc_servers(rpcfw, ours, folder):
    (folder / "servers.toml").write_text(f'[services]\n"demo.Greeter" = ["{ours}"]\n')
    assert pid_at(rpcfw, f"file://{folder}/servers.toml")
    (folder / "servers.toml").write_text(f'[services]\n"demo.Greeter" = ["{ours}", "tcp{ours[4:]}"]\n')
    assert "has both gRPC and rpcfw servers" in rpcfw("call", f"file://{folder}/servers.toml", *HELLO).err


# Calling a grpcio server


@integration
def test_every_kind_of_field_makes_the_round_trip(rpcfw, theirs):
    book = {**BOOK, "sequel": {}}
    done = rpcfw("call", theirs, "library.Books.Echo", json.dumps(book), "--json")
    assert (done.err, json.loads(done.out)) == ("", {**book, "sequel": EMPTY_BOOK})
    done = rpcfw("call", theirs, "library.Books.Echo", "gift=false", "cover=1", "pages=null")
    assert json.loads(done.out) == {**EMPTY_BOOK, "gift": False, "cover": "CLOTH"}


@integration
def test_streams_work_in_each_direction(rpcfw, theirs):
    assert rpcfw("call", theirs, "library.Books.Up", "n=2").out == '{"n": 0}\n{"n": 1}\n'
    assert (
        rpcfw("call", theirs, "library.Books.Sum", "--json", stdin='{"n": 1}\n{"n": 2}\n').out == '{"n": 3}\n'
    )
    assert rpcfw("call", theirs, "library.Books.Double", stdin='{"n": 1}\n{}\n').out == '{"n": 2}\n{"n": 0}\n'


@integration
@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        (["library.Books.Echo", "title=lost"], 1, "NOT_FOUND: no such book"),
        (
            ["library.Books.Echo", "cover=GOLD"],
            4,
            "cover: invalid value 'GOLD'; expected one of PAPER, CLOTH",
        ),
        (["library.Books.Echo", "from=a", "gift=true"], 4, "from and gift are in the same oneof"),
        (["library.Books.Echo", 'sequel={"authors": 1}'], 4, "sequel: authors: expected a list, got int"),
        (["library.Books.Up", "n=3000000000"], 4, "n: Value out of range"),
        (["library.Books.Echo", "titel=a"], 2, "did you mean title?"),
        (["library.Books.Echoo"], 4, "did you mean Echo?"),
        (["library.Ghost.Boo"], 1, "the server lists library.Ghost, but cannot describe it"),
        (["rpcfw.Health.check"], 4, "unknown service 'rpcfw.Health'"),
    ],
)
def test_a_failed_call_names_the_problem(rpcfw, theirs, arguments, code, message):
    done = rpcfw("call", theirs, *arguments)
    assert message in done.err
    assert done.code == code


@integration
def test_describe_shows_messages_as_classes(rpcfw, theirs):
    described = rpcfw("describe", theirs, "library.Books").out
    assert "def Double(requests: AsyncIterator[Count]) -> AsyncIterator[Count]" in described
    assert "class people.Person:\n        name: None | str = None\n" in described
    assert "editions: dict[int, Cover] = {}" in described
    everything = rpcfw("describe", theirs)
    assert (everything.out, "library.Ghost" in everything.err) == (described, True)


@integration
def test_bench_calls_from_several_processes(rpcfw, theirs):
    done = rpcfw("bench", theirs, "library.Books.Up", "n=3", "--calls", "20", "-n", "2", "-p", "2", "--json")
    report = json.loads(done.out)
    assert (done.code, report["calls"], report["items"]) == (0, 20, 60)


@integration
def test_without_reflection_only_health_can_be_checked(rpcfw, pool):
    with grpcio_server(pool, reflection=False) as url:
        done = rpcfw("list", url)
        assert (done.code, "the server does not provide gRPC reflection" in done.err) == (4, True)
        assert json.loads(rpcfw("call", url, "grpc.health.v1.Health.Check").out) == {"status": "SERVING"}


@integration
def test_services_shows_the_health_that_a_server_reports(rpcfw, pool, theirs):
    with grpcio_server(pool, health="NOT_SERVING") as unhealthy:
        found = [
            json.loads(rpcfw("services", "library.Books", "-e", url, "--json").out)
            for url in (theirs, unhealthy)
        ]
    assert [entry["health"] for (entry,) in found] == ["SERVING", "NOT_SERVING"]


@integration
def test_a_wrong_scheme_names_the_right_one(rpcfw, pool, theirs, folder):
    tls = write_certificate(trustme.CA(), folder, "127.0.0.1")
    with grpcio_server(pool, tls=tls) as secure:
        assert "library.Books" in rpcfw("list", secure, "--ca", str(tls.ca)).out
    assert "grpc:// " in rpcfw("list", theirs.replace("grpc:", "tcp:")).err
    assert "grpc:// " in rpcfw("list", theirs.replace("grpc:", "grpcs:"), "--ca", str(tls.ca)).err
    assert "not encrypted; use grpcs://, or remove --ca" in rpcfw("list", theirs, "--ca", str(tls.ca)).err
