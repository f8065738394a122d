import pytest

from benchmarks import soak
from benchmarks.soak import Memory, report


@pytest.mark.parametrize(
    ("mib", "blocks", "is_flat"),
    [
        ([10, 60, 60, 60, 99, 60], [0, 9000, 9000, 9000, 9000, 99_000], True),
        ([60, 62, 64, 66, 68, 70], [0] * 6, False),
        ([60] * 6, [0, 1000, 2000, 3000, 4000, 5000], False),
    ],
)
def test_steady_growth_counts_but_warm_up_and_peaks_do_not(mib, blocks, is_flat):
    assert report("server", list(map(Memory, mib, blocks))) is is_flat


@pytest.mark.long
@pytest.mark.slow
def test_every_protocol_gets_the_expected_outcomes(monkeypatch, capsys):
    monkeypatch.setattr(soak, "_SAMPLES", 3)
    monkeypatch.setattr(soak, "_CORE_SHARE", 1)
    soak.main(["--minutes", "0.001"])
    assert [line.partition(":")[0] for line in capsys.readouterr().out.splitlines()[-2:]] == [
        "server",
        "client",
    ]
