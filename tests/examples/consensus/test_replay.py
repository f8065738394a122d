import json
import re
from itertools import pairwise

import pytest

from examples.consensus.replay.__main__ import main
from examples.consensus.replay.recording import record


def stories_in(page):
    return json.loads(
        re.search(r'<script id="data" type="application/json">(.*?)</script>', page, re.DOTALL)[1]
    )


@pytest.fixture(scope="module")
def page(tmp_path_factory):
    out = tmp_path_factory.mktemp("replay") / "raft.html"
    assert main([str(out)]) == 0
    return out.read_text(encoding="utf-8")


def test_the_election_ends_with_a_leader_that_its_followers_accept(page):
    steps = stories_in(page)[0]["steps"]
    assert [node["role"] for node in steps[-1]["nodes"].values()] == ["leader", "follower", "follower"]
    assert {node["leader"] for node in steps[-1]["nodes"].values()} == {"n1"}
    roles = [step["nodes"]["n1"]["role"] for step in steps]
    assert sorted(set(roles), key=roles.index) == ["follower", "pre-candidate", "candidate", "leader"]
    assert "n2 votes for n1 in term 1." in [step["text"] for step in steps]


def test_figure_7_ends_with_the_log_of_the_leader_everywhere(page):
    repairs = [story for story in stories_in(page) if story["name"].startswith("figure-7")]
    assert len(repairs) == 6
    for story in repairs:
        first, last = story["steps"][0]["nodes"], story["steps"][-1]["nodes"]
        assert first["n1"]["log"] != first["n3"]["log"]
        assert last["n1"]["log"] == last["n3"]["log"]


def test_a_message_is_in_flight_until_the_step_in_which_it_arrives(page):
    for story in stories_in(page):
        steps = story["steps"]
        for before, step in pairwise(steps):
            assert step["way"] is None or step["way"] in [message[:2] for message in before["in_flight"]]


def test_the_page_refers_to_nothing_outside_itself(page):
    assert not re.search(r"https?:|//[a-z]|\bsrc=|@import|url\(|\bfetch\(|\bimport\b\s*[({\"]", page)
    assert "default-src 'none'" in page


def test_text_of_a_scenario_stays_text(tmp_path):
    file, out = tmp_path / "mine.txt", tmp_path / "out.html"
    file.write_text("# </script><b>&amp;\n\ncluster <i>\ncampaign <i>\npropose <i> </script>\n")
    assert main([str(out), str(file)]) == 0
    page = out.read_text()
    (story,) = stories_in(page)
    assert (story["title"], list(story["steps"][0]["nodes"])) == ("</script><b>&amp;", ["<i>"])
    assert page.count("</script>") == 2
    assert "<i>" not in page


def test_a_wrong_command_is_reported_with_its_line(tmp_path, capsys):
    file = tmp_path / "mine.txt"
    file.write_text("cluster n1\n\nelect n1\n")
    assert main([str(tmp_path / "out.html"), str(file)]) == 1
    assert re.search(
        r"mine\.txt: there is no command 'elect'.*\(mine, line 3: elect n1\)", capsys.readouterr().err
    )


def test_quiet_commands_form_one_step():
    steps = record("cluster n1 n2 n3\nquiet campaign n1\nquiet settle\ncrash n1\nlog\n", "mine")["steps"]
    assert [step["text"] for step in steps] == [
        "The nodes start.",
        "Power failure, which loses all unsynced data: n1.",
    ]
    assert steps[0]["nodes"]["n1"]["role"] == "leader"
