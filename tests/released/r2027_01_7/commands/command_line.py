"""All commands with all of their options, as scripts use them: output, JSON and exit codes.

Most run in this process, as the `rpcfw` of the shell does in its own; those that serve have processes of their own.
"""

import contextlib
import importlib.metadata
import io
import json
import os
import pathlib
import signal
import subprocess
import sys
from collections.abc import Iterator

import trustme

from rpcfw.testing.seeds import Different, check_same

SHOP = '''
import dataclasses
from collections.abc import AsyncIterator

import rpcfw


@dataclasses.dataclass
class Order:
    sku: str
    amount: int = 1


class OutOfStock(rpcfw.ServiceError):
    sku: str


@rpcfw.service("shop.Orders", version="1.0")
class Shop:
    """Takes orders."""

    async def hello(self, name: str) -> str:
        """Greet somebody."""
        rpcfw.set_reply_metadata({"served-by": "a"})
        return f"Hello, {name}!"

    @rpcfw.method(timeout_s=2.0, raises=[OutOfStock])
    async def place(self, order: Order) -> Order:
        if order.amount > 10:
            raise OutOfStock(order.sku)
        return order

    async def count(self, upto: int) -> AsyncIterator[int]:
        for number in range(upto):
            yield number

    async def total(self, amounts: AsyncIterator[int]) -> int:
        return sum([amount async for amount in amounts])
'''
SCENARIO = """
async def day(simulation):
    simulation.record("began", "ada")
"""


def rpcfw(*arguments: str, stdin: str = "", code: int = 0) -> str:
    """Run a command; what it prints on stdout."""
    (command,) = importlib.metadata.entry_points(group="console_scripts", name="rpcfw")
    printed, told = io.StringIO(), io.StringIO()
    before = sys.argv, sys.stdin
    sys.argv, sys.stdin = ["rpcfw", *arguments], io.TextIOWrapper(io.BytesIO(stdin.encode()))
    try:
        with contextlib.redirect_stdout(printed), contextlib.redirect_stderr(told):
            command.load()()
        ended = 0
    except SystemExit as end:
        ended = end.code or 0
    finally:
        sys.argv, sys.stdin = before
    assert ended == code, f"{arguments} ended with {ended}: {told.getvalue()}"
    errors.append(told.getvalue())
    return printed.getvalue()


errors: list[str] = []


@contextlib.contextmanager
def serving(*arguments: str) -> Iterator[str]:
    """A command that serves; the address that it says."""
    command = [sys.executable, "-m", "rpcfw", *arguments]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    try:
        for line in process.stdout:
            if line.startswith("serving "):
                yield line.split(" at ")[1].split()[0]
                break
        else:
            raise AssertionError(f"{arguments} did not serve")
        process.send_signal(signal.SIGTERM)
        process.stdout.read()
        assert process.wait() == 0
    finally:
        process.kill()
        process.wait()
        process.stdout.close()


def call(address: str) -> None:
    at = ["--endpoint", address, "--timeout", "5"]
    assert rpcfw("call", "shop.Orders.hello", "name=Ada", *at) == "Hello, Ada!\n"
    assert rpcfw("call", "shop.Orders/hello", '["Ada"]', "-e", address, "-t", "5") == "Hello, Ada!\n"
    assert rpcfw("call", "shop.Orders.hello", "--args", '{"name": "Ada"}', *at, "--json") == '"Hello, Ada!"\n'
    assert rpcfw("call", "shop.Orders.hello", "--stdin", *at, stdin='{"name": "Ada"}') == "Hello, Ada!\n"
    rpcfw(
        "call", "shop.Orders.hello", "name=Ada", *at, "-m", "trace=7", "--metadata", "a=b", "--show-metadata"
    )
    assert "served-by" in errors[-1]
    assert rpcfw("call", "shop.Orders.count", "upto=3", *at) == "0\n1\n2\n"
    assert rpcfw("call", "shop.Orders.total", *at, stdin="1\n2\n3\n") == "6\n"
    rpcfw("call", "shop.Orders.place", 'order={"sku": "tea", "amount": 12}', *at, code=1)
    rpcfw("call", "shop.Orders.hello", "nam=Ada", *at, code=2)
    rpcfw("call", "shop.Orders.place", 'order={"amount": 1}', *at, "--debug", code=4)
    os.environ["RPCFW_ENDPOINT"] = address
    try:
        assert rpcfw("call", "shop.Orders.hello", "name=Ada") == "Hello, Ada!\n"
    finally:
        del os.environ["RPCFW_ENDPOINT"]


def look(address: str, registry: str) -> None:
    told = json.loads(rpcfw("list", "--endpoint", address, "--timeout", "5", "--json"))
    shop = next(service for service in told if service["name"] == "shop.Orders")
    assert shop["version"] == "1.0"
    assert "shop.Orders" in rpcfw("list", "-e", address)
    text = rpcfw("describe", "shop.Orders.place", "--endpoint", address, "--timeout", "5")
    assert "async def place(order: Order) -> Order" in text
    assert json.loads(rpcfw("describe", "shop.Orders", "-e", address, "--json"))
    pathlib.Path("released.json").write_text(rpcfw("describe", "shop.Orders", "-e", address, "--schema"))
    entries = json.loads(
        rpcfw("services", "shop.Orders", "--registry", registry, "--once", "--timeout", "5", "--json")
    )
    assert [(entry["service"], entry["address"], entry["health"]) for entry in entries] == [
        ("shop.Orders", address, "SERVING")
    ]
    assert (entries[0]["weight"], entries[0]["labels"]) == (50, {"zone": "a"})
    why = rpcfw("call", "shop.Orders.hello", "name=Ada", "--endpoint", registry, "--why")
    assert why == "Hello, Ada!\n"
    assert "balancer" in errors[-1]


def secretly() -> None:
    """Over mutual TLS; the files are named on the command line, not in the URL."""
    authority = trustme.CA()
    authority.cert_pem.write_to_path("ca.pem")
    for name in ("127.0.0.1", "ada.shop"):
        issued = authority.issue_cert(name, common_name=name)
        issued.private_key_pem.write_to_path(f"{name}.key")
        issued.cert_chain_pems[0].write_to_path(f"{name}.pem")
    listen = "tls://127.0.0.1:0?cert=127.0.0.1.pem&key=127.0.0.1.key&ca=ca.pem&verify_client=1"
    with serving("run", "shop.py", "--listen", listen) as address:
        tls = ["--ca", "ca.pem", "--cert", "ada.shop.pem", "--key", "ada.shop.key"]
        assert rpcfw("call", "shop.Orders.hello", "name=Ada", "-e", address, *tls) == "Hello, Ada!\n"
        assert "shop.Orders" in rpcfw("list", "-e", address, *tls)
        assert "hello" in rpcfw("describe", "-e", address, *tls)
        pathlib.Path("services.toml").write_text(f'[services]\n"shop.Orders" = ["{address}"]\n')
        listed = f"file://{pathlib.Path('services.toml').resolve()}"
        assert "SERVING" in rpcfw("services", "-r", listed, *tls)
        assert "calls" in rpcfw("bench", address, "shop.Orders.hello", "name=Ada", "-c", "5", *tls)


def bench(address: str) -> None:
    options = "--in-flight 4 --calls 20 --seconds 5 --warm-up 0 --timeout 5 --connections 1 --processes 1"
    place = ["shop.Orders.place", "--args", '{"order": {"sku": "tea", "amount": 1}}', "-m", "a=b"]
    told = json.loads(rpcfw("bench", address, *place, *options.split(), "--interface", "shop:Shop", "--json"))
    assert (told["loop"], told["in_flight"], told["calls"], told["succeeded"]) == ("closed", 4, 20, 20)
    told = json.loads(
        rpcfw("bench", address, "shop.Orders.hello", "name=Ada", "--rate", "1000", "-c", "5", "--json")
    )
    assert told["loop"] == "open"
    assert "calls" in rpcfw("bench", address, "shop.Orders.hello", "name=Ada", "-n", "1", "-c", "5")


def files() -> None:
    assert "wrote stubs/shop.py" in rpcfw("gen", "shop", "--output", "stubs", "--width", "100")
    rpcfw("gen", "shop", "-o", "stubs", "--width", "100", "--check")
    rpcfw("gen", "shop", "-o", "stubs", "--width", "60", "--check", "--json", code=5)
    schema = json.loads(rpcfw("gen", "shop", "--schema"))
    assert schema == json.loads(pathlib.Path("released.json").read_text())
    rpcfw("check", "released.json", "shop")
    changed = pathlib.Path("released.json").read_text().replace('"sku"', '"number"')
    pathlib.Path("changed.json").write_text(changed)
    rpcfw("check", "released.json", "changed.json", "--json", code=5)
    assert "wrote hall/contract/__init__.py" in rpcfw("new", "hall")


def simulate() -> None:
    rpcfw("sim", "run", "sims.py:day", "--seed", "3", "--trace", "--html", "day.html", "--json")
    assert pathlib.Path("day.html").exists()
    told = json.loads(
        rpcfw(
            "sim",
            "run",
            "sims.py:day",
            "--seeds",
            "2",
            "--first",
            "5",
            "--jobs",
            "1",
            "--limit",
            "60",
            "--json",
        )
    )
    assert told["seeds"] == 2
    assert [outcome.seed for outcome in check_same("sims.py:day", 1, 2)] == [1, 2]
    assert issubclass(Different, AssertionError)


def main() -> None:
    pathlib.Path("shop.py").write_text(SHOP)
    pathlib.Path("sims.py").write_text(SCENARIO)
    with serving("registry", "--listen", "tcp://127.0.0.1:0", "--lease", "10") as listening:
        registry = listening.replace("tcp://", "rpcfw://")
        run = [
            "run",
            "shop.py:Shop",
            "--listen",
            "tcp://127.0.0.1:0",
            "--workers",
            "1",
            "--grace",
            "5",
            "--dev",
        ]
        place = ["--register", registry, "--weight", "50", "--label", "zone=a", "--probes", "127.0.0.1:0"]
        elsewhere = ["--register", registry, "--advertise", "tcp://127.0.0.1:1"]
        with serving(*run, *elsewhere):
            while "127.0.0.1:1 " not in rpcfw("services", "--registry", registry):
                pass  # it registers once it serves
        with serving(*run, *place, "--no-uvloop") as address:
            call(address)
            look(address, registry)
            bench(address)
    secretly()
    files()
    simulate()
    assert rpcfw("--version").startswith("rpcfw ")


if __name__ == "__main__":
    main()
