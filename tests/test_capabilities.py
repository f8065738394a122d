"""Layers declare what they need from each other, and users' wrappers and mocks need none of those base classes."""

import ast
import re
import types
from pathlib import Path
from unittest import mock

import pytest

import rpcfw
from rpcfw._core.response_changes import change_response
from rpcfw._protocols.dispatcher.deferral import recognizer_of
from rpcfw._server.served_methods import has_several_issuers
from rpcfw.auth import JwtTokens, Login
from rpcfw.config.copies import Copy, checkpoint_of
from rpcfw.config.opening import open_source
from rpcfw.health import Health

ROOT = Path(__file__).parents[1]
PRIVATE = re.compile(r"_[a-z]\w+|__rpcfw_\w+")
OF_LIBRARIES = {
    *("_fields", "_field_defaults", "_make", "_missing_", "_boundary_"),  # named tuples and enums
    *("_json_serializer", "_sa_original_init"),  # SQLAlchemy
    *("_instance", "_filter", "_propagators"),  # OpenTelemetry
    *("_all_metric_readers", "_metric_producers", "_instrument_class_temporality"),  # its SDK
    *("_shutdown", "_daemon_thread"),  # its periodic reader
    *("_ssl_protocol", "_transport", "_event_loop_policy"),  # asyncio
    "_nest_patched",  # nest_asyncio
}
READERS = {
    ("rpcfw/_core/interface/declare.py", "SERVICE_ATTRIBUTE"),
    ("rpcfw/errors.py", "__rpcfw_error__"),
    ("rpcfw/registry/registration.py", "_cached_facts"),
    ("rpcfw/transactions/_methods.py", "FOLLOWS"),
}
"""Modules that read data which they, or a decorator of their own package, have stored."""


def private_constants(text):
    constants = re.findall(r'^(\w+)(?:: Final)? = "(\w+)"', text, re.MULTILINE)
    return {name for name, value in constants if PRIVATE.fullmatch(value)}


def private_lookups(text, constants):
    """Yield the private names, and the given constants, that a module passes to `hasattr` or `getattr`."""
    # Parsing is slow, so skip a module unless a call has a private name or a constant, or continues on the next line.
    if not re.search(r'(has|get)attr\(.*("_[a-z]|"__rpcfw|[A-Z]{3})|(has|get)attr\(\n', text):
        return
    for node in ast.walk(ast.parse(text)):
        match node:
            case ast.Call(ast.Name("getattr" | "hasattr"), [_, ast.Constant(name), *_]):
                if PRIVATE.fullmatch(name) and name not in OF_LIBRARIES:
                    yield name
            case ast.Call(ast.Name("getattr" | "hasattr"), [_, ast.Name(name), *_]) if name in constants:
                yield name


@pytest.mark.slow
def test_no_module_looks_for_a_private_name_of_another_layer():
    paths = [*ROOT.glob("rpcfw/**/*.py"), *ROOT.glob("codegen/**/*.py")]
    texts = {path.relative_to(ROOT).as_posix(): path.read_text(encoding="utf-8") for path in paths}
    constants = private_constants("\n".join(texts.values()))
    found = {
        (path, name)
        for path, text in texts.items()
        for name in private_lookups(text, constants - private_constants(text))
    }
    assert found - READERS == set()


class Wrapper:
    def __init__(self, inner):
        self.inner = inner

    def __call__(self, argument):
        return self.inner(argument)

    def __getattr__(self, name):
        return getattr(self.inner, name)


def test_the_issuers_of_a_wrapped_verifier_count():
    verifier = JwtTokens("s" * 32, algorithms=["HS256"], issuer=["first", "second"], audience="shop")
    assert has_several_issuers([Login(Wrapper(verifier))])
    assert not has_several_issuers([Login(lambda call: None, mock.Mock(spec=JwtTokens))])


def test_a_mock_of_login_does_not_recognize_tokens():
    method, *_ = rpcfw.spec_of(Health).methods.values()
    assert recognizer_of([Login(lambda call: None)], method) is not None
    assert recognizer_of([mock.Mock(spec=Login)], method) is None


def test_a_mock_of_a_context_accepts_headers():
    change_response(mock.Mock(), 201, [("location", "/orders/7")])


async def test_a_wrapped_source_has_a_local_copy_and_a_custom_one_has_none(tmp_path, monkeypatch):
    monkeypatch.setenv("RPCFW_WORKER_COPIES", str(tmp_path / "copies"))
    path = tmp_path / "shop.json"
    path.write_text('{"limit": 7}')
    wrapped = Wrapper(open_source(str(path)))
    await wrapped.read()
    for source, expected in (wrapped, {"limit": 7}), (types.SimpleNamespace(name="custom"), None):
        Copy(source, "shop").save(checkpoint_of(source))
        assert Copy(source, "shop").restore(source) == expected
    await wrapped.close()
