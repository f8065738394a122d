"""Module paths of earlier releases."""

import importlib
import pickle  # noqa: TID251  # users have pickled these classes by their old paths
import pkgutil
import subprocess
import sys
from unittest import mock

import pytest

import rpcfw
from rpcfw._aliases import MODULES, NAMES


@pytest.mark.parametrize(("old", "new"), MODULES.items())
def test_an_old_path_has_the_objects_of_the_current_module(old, new):
    alias, current = importlib.import_module(old), importlib.import_module(new)
    names = [name for name, value in vars(current).items() if callable(value) and not name.startswith("_")]
    assert [name for name in names if getattr(alias, name) is not getattr(current, name)] == []
    assert {*names} <= {*dir(alias)}


@pytest.mark.parametrize("old", NAMES)
def test_star_imports_include_names_that_moved_elsewhere(old):
    scope = {}
    exec(f"from {old} import *", scope)
    for name, new in NAMES[old].items():
        assert scope[name] is pkgutil.resolve_name(new)


@pytest.mark.parametrize(
    "path", ["rpcfw.nothing", "rpcfw.interface.nothing", "rpcfw.server.nothing", "rpcfw_raft.nothing"]
)
def test_an_unknown_module_is_reported_by_the_requested_name(path):
    with pytest.raises(ModuleNotFoundError, match=path):
        importlib.import_module(path)
    package, _, name = path.rpartition(".")
    assert not hasattr(importlib.import_module(package), name)


def test_an_alias_does_not_replace_a_submodule_of_the_current_package():
    assert importlib.import_module("rpcfw.cli.call").__name__ == "rpcfw._cli.call.command"
    assert importlib.import_module("rpcfw._cli").call.__name__ == "rpcfw._cli.call"


def test_patching_an_old_path_patches_the_current_module():
    with mock.patch("rpcfw.client.DEFAULT_TIMEOUT_S", 3.0):
        assert importlib.import_module("rpcfw._client.client").DEFAULT_TIMEOUT_S == 3.0


def test_a_pickle_can_name_a_class_by_its_old_path():
    assert pickle.loads(b"crpcfw.endpoint\nEndpoint\n.") is rpcfw.Endpoint


def test_old_paths_are_lazy_attributes_and_do_not_warn():
    code = """
import sys, rpcfw
assert not {"rpcfw.server", "rpcfw._cli", "rpcfw.raft", "rpcfw.testing"} & {*sys.modules}
assert rpcfw.server.Server is rpcfw.Server
assert rpcfw.cluster.options.ClusterOptions is rpcfw.ClusterOptions
assert rpcfw.connection.channel.ConnectionOptions is rpcfw.ConnectionOptions
assert rpcfw.reflection.Reflection is rpcfw.Reflection
import rpcfw.testing, rpcfw_raft
assert rpcfw.testing.history.History is rpcfw.testing.History
assert rpcfw_raft.core.node.Node is rpcfw.raft.core.Node
"""
    subprocess.run([sys.executable, "-W", "error", "-c", code], check=True)
