from __future__ import annotations

from benchmarks.acceptance import Criterion, criteria
from benchmarks.catalog import Kind
from benchmarks.figures import THROUGHPUT, protocols, shown
from benchmarks.report import whole
from benchmarks.results import AWAITED, RPCFW, Failure, Results, Round
from benchmarks.subject import Workload
from benchmarks.tables import Table, number, times
from tests.benchmarks.results import made_up, series

CALL = Workload.GET_ORDER


def example() -> Results:
    results = made_up(
        {
            (CALL, 64, AWAITED): [100, 200, 300],
            (CALL, 64, RPCFW): [120, 240, 360],
            (CALL, 64, "grpc.aio"): [4, 8, 12],
            (CALL, 64, "nats-py"): [50, 100, 150],
            (CALL, 1, AWAITED): [50, 50, 50],
            (CALL, 1, RPCFW): [65, 65, 65],
            (CALL, 1, "nats-py"): [90, 90, 90],
        }
    )
    results.failures.append(Failure("zerorpc", Kind.PEER, "start", "No module named 'zerorpc'"))
    return results


def found(results: Results, id: str) -> dict[str, Criterion]:
    return {criterion.what: criterion for criterion in criteria(results) if criterion.id == id}


def test_every_figure_is_shown_with_its_ratios() -> None:
    row = next(line for line in whole(example()).splitlines() if line.strip().startswith("grpc.aio"))
    assert row.split() == ["grpc.aio", "8", "0.040x", "30x", "0%"]


def test_throughput_is_labelled_in_a_latency_table() -> None:
    header = whole(example()).split("get order, 1 in flight")[1].splitlines()[1]
    assert "calls/s" in header


def test_best_comes_first_whether_high_or_low_is_good() -> None:
    text = whole(example())
    for title, order in (
        ("get order, 64 in flight", [RPCFW, AWAITED, "nats-py", "grpc.aio"]),
        ("get order, 1 in flight", [AWAITED, RPCFW, "nats-py"]),
    ):
        rows = text.split(title)[1].splitlines()[2 : 2 + len(order)]
        assert [row.strip().startswith(name) for row, name in zip(rows, order, strict=True)] == [True] * len(
            order
        )


def test_a_failed_measurement_is_reported_with_its_reason() -> None:
    assert "No module named 'zerorpc'" in whole(example())
    assert "### not measured" in whole(example(), markdown=True)


def test_markdown_has_a_rule_with_the_numbers_at_the_right() -> None:
    table = Table("title", ["subject", "calls/s"], [["rpcfw", "7"]], "note")
    assert table.markdown().splitlines() == [
        "### title",
        "",
        "| subject | calls/s |",
        "| --- | --: |",
        "| rpcfw | 7 |",
        "",
        "note",
    ]
    assert table.text().splitlines() == ["title", "  subject  calls/s", "  rpcfw          7", "  note"]


def test_throughput_criteria_take_the_fastest_peer_and_the_ratio_of_each_round() -> None:
    results = example()
    results.cells += made_up({(CALL, 64, "rpcfw, handlers that wait"): [100, 200, 300]}).cells
    results.cells += made_up({(CALL, 64, "raw uvloop, batched"): [150, 300, 450]}).cells
    first = found(results, "throughput")
    assert first["64 in flight, of raw uvloop batched"].measured == 0.8
    assert first["64 in flight, of raw uvloop batched"].met is False
    assert first["handlers that wait, of raw uvloop awaited"].measured == 1.0
    assert first["handlers that wait, of raw uvloop awaited"].met
    assert first["64 in flight, over grpc.aio"].measured == 30.0
    assert first["64 in flight, over the fastest peer (nats-py)"].measured == 2.4


def test_latency_criteria_ask_for_at_most() -> None:
    second = found(example(), "latency")
    assert second["p50 of a lone call, of raw uvloop awaited"].met is False
    assert second["p50 of a lone call, of the quickest peer (nats-py)"].met


def test_the_large_echo_is_compared_with_pyro5() -> None:
    results = made_up({(Workload.LARGE_ECHO, 1, RPCFW): [1], (Workload.LARGE_ECHO, 1, "Pyro5"): [1]})
    results.cells[0].rounds[0] = Round(160, 1.0, 160.0)
    assert found(results, "payloads")["1 MiB echo, over Pyro5"].measured == 1.6


def test_built_models_are_compared_with_built_dataclasses() -> None:
    results = example()
    results.cells += made_up(
        {(CALL, 64, "rpcfw, built"): [100], (CALL, 64, "rpcfw, pydantic, built"): [60]}
    ).cells
    assert found(results, "features")["pydantic models built in the handler, of dataclasses"].measured == 0.6


def test_criterion_that_was_not_measured_is_neither_met_nor_missed() -> None:
    assert all(criterion.met is None for criterion in found(example(), "memory").values())
    assert "not measured" in whole(example())


def test_overload_is_judged_by_its_own_peak() -> None:
    results = made_up({(Workload.OVERLOAD, 1, "rpcfw, overloaded"): [1]})
    figures = {"peak_per_s": 1000.0, "goodput_per_s": 900.0, "refused_p99_ms": 60.0, "other_failures": 0.0}
    results.cells[0].rounds[0] = Round(900, 1.0, 900.0, p50=10_000, p99=40_000, figures=figures)
    assert [criterion.met for criterion in found(results, "overload").values()] == [True, True, False, True]


def test_limits_far_above_all_else_are_left_out_of_the_picture_and_named() -> None:
    results = example()
    extra = made_up({(CALL, 64, "blocking sockets"): [900, 1800, 2700]})
    results.cells += extra.cells
    cells, beyond = shown(results, THROUGHPUT[0])
    assert [cell.subject for cell in beyond] == ["blocking sockets"]
    assert [cell.subject for cell in cells] == [RPCFW, AWAITED, "nats-py", "grpc.aio"]


def test_the_chart_of_protocols_shows_the_peer_with_the_least_server_time() -> None:
    cpu_us = {RPCFW: 4, "rpcfw, pydantic": 6, "grpc.aio": 300, "nats-py": 40, "Pyro5": 0}
    results = made_up({(CALL, 64, name): [1] for name in cpu_us})
    for cell in results.cells:
        cell.rounds[0] = Round(1, 1.0, 1.0, server_cpu_us=cpu_us[cell.subject])
    results.series.append(series("HTTP", "GET, dataclasses", {RPCFW: [30], "slow": [90], "fast": [20]}))
    results.series.append(series("HTTP", "GET, pydantic", {RPCFW: [35]}))
    assert protocols(results) == {
        "Native protocol": {"rpcfw, dataclasses": 4, "rpcfw, pydantic": 6, "nats-py": 40},
        "HTTP and JSON": {"rpcfw, dataclasses": 30, "rpcfw, pydantic": 35, "fast": 20},
    }


def test_ratios_have_two_significant_digits() -> None:
    ratios = (None, 0.0034, 0.0996, 0.456, 0.996, 1.0, 9.27, 9.96, 48.3, 123.4, 1234)
    assert " ".join(map(times, ratios)) == "- 0.0034x 0.10x 0.46x 1.0x 1.0x 9.3x 10x 48x 120x 1,200x"


def test_figures_have_three_significant_digits() -> None:
    assert [number(value) for value in (None, 1.234, 12.34, 1234.5)] == ["-", "1.23", "12.3", "1,234"]
