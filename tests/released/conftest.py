"""Keeps the user programs in a release's folder from being collected, and marks repeated cases as long."""

import re

import pytest

collect_ignore_glob = ["r20*"]

REPEATED_MODULES = {
    "r2026_12_5": {"test_billing", "test_registries", "test_rules", "test_state", "test_web", "test_wire"},
    "r2027_01": {
        *("test_billing", "test_programs", "test_registries", "test_replicated", "test_rules"),
        *("test_sagas", "test_state", "test_web", "test_wire"),
    },
    "r2027_01_2": {
        *("test_archive", "test_billing", "test_idempotency", "test_programs", "test_registries"),
        *("test_replicated", "test_rules", "test_sagas", "test_state", "test_web", "test_wire"),
    },
    "r2027_01_3": {
        *("test_archive", "test_billing", "test_copies", "test_idempotency", "test_programs"),
        *("test_registries", "test_replicated", "test_revisions", "test_rules", "test_sagas"),
        *("test_state", "test_web", "test_wire"),
    },
}
"""For each release, the expensive modules whose scenarios already run with the recordings of its predecessor."""
NEW_CASES = {
    "r2026_12_5": ("untagged_unions", "pydantic_dataclasses", "time_input_and_cookie", "openapi"),
    "r2027_01": (
        *("excluded_fields", "iterables_and_union_keys", "generic_pages", "same_names"),
        *("exclude_unset", "exclude_none", "openapi"),
        *("abort_reasons", "first_calls", "http_disconnect", "model_fields", "generated_stubs"),
        *("detailed_schema", "protobuf_schema", "stored_lock"),
    ),
    "r2027_01_2": ("downstream", "background_calls", "skeleton_guards", "reference_schema"),
    "r2027_01_3": (
        *("integer_keys", "sync_upload", "error_info"),
        *("blocking_discovery", "declared_streams", "kratos_api", "oneway_burst", "propagated_prefix"),
    ),
}
"""For each release, parts of the test names in its repeated modules that cover something new."""


def pytest_itemcollected(item: pytest.Item) -> None:
    """Mark a case as long if it repeats a scenario of the previous release."""
    for release, modules in REPEATED_MODULES.items():
        is_new = any(case in item.name for case in NEW_CASES[release])
        is_of_release = re.search(rf"{release}\b", item.name)  # r2027_01 must not match r2027_01_2
        if is_of_release and item.path.stem in modules and not is_new:
            item.add_marker("long")
