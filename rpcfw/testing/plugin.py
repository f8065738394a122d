"""An alias for the `pytest_rpcfw` plugin, so that `pytest -p rpcfw.testing.plugin` continues to work."""

from pytest_rpcfw import (
    pytest_addoption,
    pytest_collection,
    pytest_configure,
    pytest_generate_tests,
    pytest_pycollect_makeitem,
    pytest_pyfunc_call,
    pytest_runtest_makereport,
    pytest_runtest_setup,
    rpcfw_memory,
    rpcfw_registry,
    simulation,
    virtual_clock,
)

__all__ = [
    "pytest_addoption",
    "pytest_collection",
    "pytest_configure",
    "pytest_generate_tests",
    "pytest_pycollect_makeitem",
    "pytest_pyfunc_call",
    "pytest_runtest_makereport",
    "pytest_runtest_setup",
    "rpcfw_memory",
    "rpcfw_registry",
    "simulation",
    "virtual_clock",
]
