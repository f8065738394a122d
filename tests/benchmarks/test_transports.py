import asyncio
import itertools
import json
from types import SimpleNamespace
from xml.etree import ElementTree

import pytest

from benchmarks import page
from benchmarks.processes import SubjectFailed
from benchmarks.results import Round
from benchmarks.subject import Sample
from benchmarks.transports import __main__ as command
from benchmarks.transports import pacing, report
from benchmarks.transports.subjects import SUBJECTS, Case
from tests.benchmarks.results import made_up

SAMPLES = {
    Case.RPCFW: Sample(1000, 1.0, [999.0], client_cpu_s=0.003, server_cpu_s=0.002),
    Case.BARE: Sample(4000, 1.0),
    Case.LATENCY: Sample(3, 1.0, [50.0, 50.0, 50.0]),
    Case.REPLY: Sample(1000, 1.0, server_cpu_s=0.004),
}


@pytest.fixture
def turns(monkeypatch, tmp_path):
    """Replace the processes and the output files, and return the list of measurements."""
    measured = []

    class Running(command.RunningSubject):
        def __init__(self, entry, *_):
            self.entry = entry

        def described(self):
            pass

        def close(self):
            pass

        def measure(self, task):
            measured.append((self.entry.name, task.case))
            return SAMPLES[task.case]

    for name in ("MANUAL", "README"):
        copy = tmp_path / f"{name}.md"
        copy.write_bytes(getattr(command, name).read_bytes())
        monkeypatch.setattr(command, name, copy)
    monkeypatch.setattr(command, "RunningSubject", Running)
    monkeypatch.setattr(command, "PICTURE", tmp_path / "build/picture.svg")
    monkeypatch.setattr("signal.signal", lambda *_: None)
    return measured


def test_a_plain_run_prints_the_table_and_leaves_the_manual_alone(turns, capsys):
    before = command.MANUAL.read_bytes()
    assert command.main([]) == 0
    output = " ".join(capsys.readouterr().out.split())
    assert "Unix socket 1,000 1.0x 50.0 µs 2.00 µs 3.00 µs 0.25x" in output
    assert "One-way, UDP 1,000 1.0x - 2.00 µs 3.00 µs 0.25x" in output
    assert "One-way, UDP: the server uses 0.50x" in output
    assert "Unix socket" in ElementTree.parse(command.PICTURE).getroot().itertext()
    assert command.MANUAL.read_bytes() == before


def test_the_selected_rows_take_turns_and_latency_is_measured_before_any_load(turns):
    assert command.main(["--only", "tcp,tls", "--rounds", "2"]) == 0
    latencies = [("tcp", Case.LATENCY), ("tls", Case.LATENCY)]
    rates = list(itertools.product(["tcp", "tls"], [Case.BARE, Case.RPCFW]))
    assert turns == latencies + latencies[::-1] + rates + rates[::-1]


def test_json_goes_to_standard_output_or_a_file(turns, capsys, tmp_path):
    assert command.main(["--json"]) == 0
    rows = json.loads(capsys.readouterr().out)["rows"]
    assert rows["oneway-tcp"]["server_cpu_to_reply"]["median"] == 0.5
    saved = tmp_path / "new/results.json"
    assert command.main(["--json", str(saved)]) == 0
    assert json.loads(saved.read_bytes())["rows"] == rows


def test_the_published_table_survives_the_main_benchmark(turns):
    assert command.main(["--publish"]) == 0
    assert "| TLS | 1,000 | 1.0x |" in page.filled(command.MANUAL.read_text("utf-8"), made_up({}))
    section = command.MANUAL.read_text("utf-8").split("transports: table -->")[1]
    assert "Measured in 7 rounds" in section
    assert section.count("| One-way, TCP |") == 1


def test_publishing_writes_the_rate_and_the_latency_into_the_readme(turns):
    assert command.main(["--publish"]) == 0
    assert "\n| Unix socket | 1,000 | 50.0 µs |  |\n" in command.README.read_text("utf-8")


def test_the_readme_shows_the_figures_of_the_manual():
    def section(file):
        return file.read_text("utf-8").split("transports: table -->")[1].splitlines()

    def columns(file):
        header, _, *rows = (line.split(" | ") for line in section(file) if line.startswith("|"))
        return {
            name.strip("| "): [row[index].strip("| ") for row in rows] for index, name in enumerate(header)
        }

    short, complete = columns(page.README), columns(page.MANUAL)
    shown = ("Transport", "Calls per second", "Latency", "Latency range")
    assert short == {name: complete[name] for name in shown}
    assert short["Transport"] == [subject.name for subject in SUBJECTS.values()]


def row(title, *counts):
    """Return a row with one round for each number of calls."""
    rounds = {case: [Round.of(sample)] * len(counts) for case, sample in SAMPLES.items()}
    rounds[Case.RPCFW] = [
        Round.of(Sample(count, 1.0, client_cpu_s=0.006, server_cpu_s=0.003)) for count in counts
    ]
    return report.summarize(title, rounds)


def test_the_table_has_the_figures_beside_the_rate_relative_to_the_first_row():
    assert report.table([row("TCP", 1000, 1000, 1000), row("TLS", 400, 500, 600)]).rows == [
        ["TCP", "1,000", "1.0x", "", "50.0 µs", "", "3.00 µs", "6.00 µs", "0.25x"],
        ["TLS", "500", "0.50x", "0.40x to 0.60x", "50.0 µs", "", "6.00 µs", "12.0 µs", "0.12x"],
    ]


def test_the_latency_has_the_range_of_its_rounds():
    rounds = {case: [Round.of(sample)] * 3 for case, sample in SAMPLES.items()}
    rounds[Case.LATENCY] = [Round.of(Sample(1, 1.0, [latency])) for latency in (21.7, 35.2, 14.1)]
    assert report.short_table([report.summarize("TCP", rounds)]).rows == [
        ["TCP", "1,000", "21.7 µs", "14 to 35 µs"]
    ]


def test_rates_are_level_only_if_their_order_differs_between_rounds():
    tcp, tls, udp = row("TCP", 1000, 500), row("TLS", 900, 400), row("UDP", 800, 450)
    assert report.level_rates([tcp, tls]) == "The rates were in the same order in every round."
    assert report.level_rates([tcp, tls, udp]).endswith(': "TLS" and "UDP".')


def test_a_system_may_not_report_the_cpu_time_of_the_server(turns, monkeypatch):
    for case in Case:
        monkeypatch.setitem(SAMPLES, case, Sample(1, 1.0))
    assert command.main([]) == 0


def test_a_failure_names_its_row(turns, monkeypatch):
    monkeypatch.setitem(SAMPLES, Case.RPCFW, Sample(0, 1.0))
    with pytest.raises(SubjectFailed, match="tls: no call was completed"):
        command.measure(["tls"], 1, 0.1)


@pytest.mark.parametrize(
    "arguments", ["--only ftp", "--rounds 0", "--seconds nan", "--publish --only tcp", "--publish --rounds 6"]
)
def test_invalid_arguments_are_rejected(turns, arguments):
    with pytest.raises(SystemExit, match="2"):
        command.main(arguments.split())


@pytest.mark.parametrize(("arrivals", "bursts"), [([True], 6), ([True, False], 3), ([False], 0)])
async def test_lost_calls_are_not_counted(monkeypatch, arrivals, bursts):
    monkeypatch.setattr(pacing, "LOST_AFTER_S", 0)
    pacer = pacing.Pacer()
    counter = pacing.Counter()
    counter.connection_made(SimpleNamespace(write=pacer.data_received))
    arrives = itertools.cycle(arrivals)
    for _ in range(6):
        await pacer.admit_burst()
        for _ in range(pacing.BURST):
            if next(arrives):
                counter.add()
    assert pacer.handled == bursts * pacing.BURST


async def test_a_third_burst_waits_for_an_acknowledgement(monkeypatch):
    monkeypatch.setattr(pacing, "LOST_AFTER_S", None)
    pacer = pacing.Pacer()
    await pacer.admit_burst()
    await pacer.admit_burst()
    third = asyncio.create_task(pacer.admit_burst())
    await asyncio.sleep(0)
    assert not third.done()
    pacer.data_received(b"\0")
    await third


@pytest.mark.long
@pytest.mark.slow
def test_every_transport_is_measured_in_real_processes():
    rows = command.measure(list(SUBJECTS), 1, 0.1)
    assert list(rows) == list(SUBJECTS)
