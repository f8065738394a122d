"""From URLs to registries."""

from __future__ import annotations

import importlib.metadata
import subprocess
import sys

import pytest

from rpcfw._core.endpoint import Endpoint
from rpcfw.registry import MemoryRegistry, Registry, StaticRegistry, is_registry_url, open_registry
from rpcfw.registry.opening import BUILT_IN, GROUP


def test_an_object_is_returned_as_it_is() -> None:
    registry = MemoryRegistry()
    assert open_registry(registry) is registry


def test_an_opener_that_is_passed_in_comes_first() -> None:
    made: list[str] = []

    def opener(url: str) -> Registry:
        made.append(url)
        return MemoryRegistry()

    openers = {"rpcfw": opener, "static": opener}
    open_registry("rpcfw://10.0.0.1:7700", openers=openers)
    open_registry("static://10.0.0.1:1", openers=openers)
    assert made == ["rpcfw://10.0.0.1:7700", "static://10.0.0.1:1"]
    assert is_registry_url("rpcfw://10.0.0.1:7700", openers=openers)


def opener_of_another(url: str) -> Registry:
    """Open a registry, as the target of an entry point."""
    return StaticRegistry([url.replace("consul", "tcp")])


@pytest.fixture
def _installed(monkeypatch: pytest.MonkeyPatch) -> None:
    points = [
        importlib.metadata.EntryPoint(name, f"{__name__}:opener_of_another", GROUP)
        for name in ("consul", "static", "tcp")
    ]

    def entry_points(*, group: str) -> importlib.metadata.EntryPoints:
        assert group == "rpcfw.registries"
        return importlib.metadata.EntryPoints(points)

    monkeypatch.setattr(importlib.metadata, "entry_points", entry_points)
    monkeypatch.setattr(
        importlib.metadata.EntryPoint, "load", lambda self: globals()[self.value.partition(":")[2]]
    )


@pytest.mark.usefixtures("_installed")
async def test_a_plugin_can_add_a_scheme_but_not_override_one() -> None:
    registry = open_registry("consul://10.0.0.1:8500")
    (entry,) = await anext(registry.watch("shop.Orders"))
    assert entry.endpoint.address == "tcp://10.0.0.1:8500"
    (entry,) = await anext(open_registry("static://10.0.0.1:1").watch("shop.Orders"))
    assert entry.endpoint.address == "tcp://10.0.0.1:1"
    assert is_registry_url("consul://10.0.0.1:8500")
    assert not is_registry_url("tcp://10.0.0.1:7000")
    with pytest.raises(ValueError, match="tcp:// is the address of a single server"):
        open_registry("tcp://10.0.0.1:7000")
    with pytest.raises(ValueError, match="supported schemes: consul://, dns://"):
        open_registry("nacos://10.0.0.1")


def lacking(url: str) -> Registry:
    """Fail, as the target of a broken entry point."""
    raise {"import": ModuleNotFoundError("No module named 'consul'"), "type": TypeError("no lease")}[url[9:]]


def test_a_plugin_error_names_its_entry_point(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    points = [
        importlib.metadata.EntryPoint("consul", f"{__name__}:lacking", GROUP),
        importlib.metadata.EntryPoint("nowhere", "no_such_module:Registry", GROUP),
    ]
    monkeypatch.setattr(
        importlib.metadata, "entry_points", lambda *, group: importlib.metadata.EntryPoints(points)
    )
    named = rf"the rpcfw.registries entry point '{__name__}:lacking' for consul:// URLs "
    with pytest.raises(ImportError, match=f"{named}is missing a dependency: No module named 'consul'"):
        open_registry("consul://import")
    with pytest.raises(ValueError, match=f"{named}raised an error: TypeError: no lease"):
        open_registry("consul://type")
    with pytest.raises(
        ImportError, match=r"nowhere:// URLs failed to load: No module named 'no_such_module'"
    ):
        open_registry("nowhere://x")


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("zerconf://", "did you mean zeroconf://?"),
        ("nacos://10.0.0.1", "supported schemes: dns://, etcd://, file://, kubernetes://, redis://"),
        ("shop", "'shop' is not a registry"),
        ("tcp://10.0.0.1:7000", "tcp:// is the address of a single server"),
        ("memory://shop", "pass a MemoryRegistry(store) object instead of a URL"),
    ],
)
def test_an_unknown_scheme_is_rejected_with_those_that_are_known(url: str, message: str) -> None:
    with pytest.raises(ValueError, match="is not a registry") as caught:
        open_registry(url)
    assert message in str(caught.value)


def test_registry_urls_are_distinguished_from_endpoint_urls() -> None:
    for scheme in BUILT_IN:
        assert is_registry_url(f"{scheme}://somewhere")
    assert is_registry_url("ETCD://somewhere")
    for url in (
        "tcp://10.0.0.1:7000",
        "unix:///run/shop.sock",
        "mem://shop",
        "nacos://x",
        "etcd",
        "",
        None,
        7,
    ):
        assert not is_registry_url(url)


def test_no_optional_library_is_imported_before_its_scheme_is_opened() -> None:
    program = (
        "import sys; from rpcfw.registry import open_registry; open_registry('static://10.0.0.1:1');"
        "print([name for name in ('dns', 'zeroconf', 'redis', 'aiohttp', 'kazoo') if name in sys.modules])"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "[]"


@pytest.mark.parametrize("around", ["{}", " {}\r\n", '"{}"', "' {} '"])
@pytest.mark.parametrize(
    "url", ["static://10.0.0.1:7000, 10.0.0.2:7000", "Static://10.0.0.1:7000,10.0.0.2:7000"]
)
async def test_a_url_accepts_the_formatting_of_settings_files(around: str, url: str) -> None:
    written = around.format(url)
    assert is_registry_url(written)
    registry = open_registry(written)
    watch = registry.watch("shop.Orders")
    assert {entry.endpoint.address for entry in await anext(watch)} == {
        "tcp://10.0.0.1:7000",
        "tcp://10.0.0.2:7000",
    }
    await registry.close()
    assert Endpoint.parse(around.format("TCP://10.0.0.1:7000")).address == "tcp://10.0.0.1:7000"
