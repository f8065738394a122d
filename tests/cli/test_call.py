"""`rpcfw call` against a server of another process: values in, replies out, exit codes."""

from __future__ import annotations

import json
import os
import subprocess
import uuid
from pathlib import Path

import pytest

from tests.cli.conftest import RPCFW, TIMEOUT_S, Rpcfw


@pytest.mark.slow
def test_a_reply_that_is_text_is_printed_as_it_is_and_with_json_in_quotes(at_shop: Rpcfw) -> None:
    place = ("call", "shop.Orders.place", 'item={"sku": "x"}')
    text = "Item(sku='x', count=1, picture=b'') None"
    assert at_shop(*place).out == f"{text}\n"
    assert at_shop(*place, "--json").out == f"{json.dumps(text)}\n"


def test_a_message_is_printed_as_json_for_people_and_on_one_line_for_programs(at_shop: Rpcfw) -> None:
    expected = {"sku": "blue-7", "count": 7, "picture": "base64:"}
    for_people = at_shop("call", "shop.Orders/get", "order_id=7", "color=blue").out
    for_programs = at_shop("call", "shop.Orders/get", "order_id=7", "color=blue", "--json").out
    assert json.loads(for_people) == json.loads(for_programs) == expected
    assert for_people.count("\n") > 1
    assert for_programs.count("\n") == 1


def test_values_are_read_as_the_method_declares_them(at_shop: Rpcfw, tmp_path: Path) -> None:
    key = uuid.uuid4()
    (tmp_path / "data").write_bytes(b"\x00\xff")
    done = at_shop(
        *("call", "shop.Orders.kinds", "when=2024-01-02T03:04:05", "wait=1.5", f"key={key}", "price=1.10"),
        *(f"data=@{tmp_path / 'data'}", "sure=yes", "rate=2", "note=null", 'parts={"1": "base64:AAE="}'),
        *('pair=[1, "two"]', "seen=[3, 3]", "mixed=007"),
    )
    assert done.err == ""
    assert json.loads(done.out) == [
        "datetime.datetime(2024, 1, 2, 3, 4, 5)",
        "datetime.timedelta(seconds=1, microseconds=500000)",
        repr(key),
        "Decimal('1.10')",
        repr(b"\x00\xff"),
        "True",
        "2.0",
        "None",
        repr({1: b"\x00\x01"}),
        repr((1, b"two")),
        "{3}",
        "'007'",
    ]


@pytest.mark.parametrize("arguments", ['[7, "blue"]', '{"order_id": 7, "color": "blue"}'])
def test_all_arguments_may_be_given_as_one_list_or_object(at_shop: Rpcfw, arguments: str) -> None:
    assert json.loads(at_shop("call", "shop.Orders/get", arguments).out)["sku"] == "blue-7"


def test_bytes_and_times_come_back_as_text_that_can_be_sent_again(at_shop: Rpcfw) -> None:
    done = at_shop("call", "shop.Orders.back", "data=base64:AP8=", "times=2")
    assert json.loads(done.out) == {
        "data": "base64:AP8A/w==",
        "when": "2024-01-02T00:00:00+00:00",
        "more": [1.5, None],
    }


def test_arguments_come_as_an_object_from_an_option_or_stdin_and_pairs_win(at_shop: Rpcfw) -> None:
    both = '{"order_id": 1, "color": "blue"}'
    by_option = at_shop("call", "shop.Orders.get", "--args", both, "order_id=2", "--json")
    by_stdin = at_shop("call", "shop.Orders.get", "order_id=2", "--stdin", "--json", stdin=both)
    assert by_option.out == by_stdin.out
    assert json.loads(by_option.out)["sku"] == "blue-2"


@pytest.mark.long_cases
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("locale", ["C.utf8", "POSIX"])
@pytest.mark.slow
def test_stdin_is_decoded_by_its_mark_and_never_by_the_locale(shop: str, encoding: str, locale: str) -> None:
    environment = {"LC_ALL": locale, "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0", "RPCFW_ENDPOINT": shop}

    def call(*arguments: str, stdin: str) -> str:
        done = subprocess.run(
            [*RPCFW, "call", *arguments],
            input=stdin.replace("\n", "\r\n").encode(encoding),
            capture_output=True,
            env={**os.environ, **environment},
            timeout=TIMEOUT_S,
            check=True,
        )
        found: str = json.loads(done.stdout)
        return found

    item = '{"sku": "Bücher, 茶",\n"count": 2}'
    told = "Item(sku='Bücher, 茶', count=2, picture=b'') None"
    assert call("shop.Orders.place", "--stdin", "--json", stdin=f'{{"item":\n{item}}}') == told
    items = f"{item.replace(chr(10), '')}\n\n" * 2
    assert call("shop.Orders.upload", "note= ok", "--json", stdin=items) == "4 in 2 ok"


@pytest.mark.slow
def test_stdin_in_a_legacy_code_page_is_rejected_with_its_line(shop: str) -> None:
    for arguments, stdin in (
        (["shop.Orders.place", "--stdin"], '{"item":\n{"sku": "Bücher"}}'),
        (["shop.Orders.upload"], '{"sku": "tea"}\n{"sku": "Bücher"}'),
    ):
        done = subprocess.run(
            [*RPCFW, "call", *arguments, "-e", shop],
            input=stdin.encode("cp1252"),
            capture_output=True,
            timeout=TIMEOUT_S,
            check=False,
        )
        assert done.returncode == 2
        assert b"error: failed to read stdin: line 2: not UTF-8" in done.stderr
        assert b"save it as UTF-8" in done.stderr


def test_a_member_of_a_tagged_union_is_read_by_its_tag(at_shop: Rpcfw) -> None:
    done = at_shop(
        "call", "shop.Orders.place", 'item={"sku": "x"}', 'pay={"type": "Card", "number": "base64:AA=="}'
    )
    assert done.out.endswith(" Card(number=b'\\x00')\n")


def test_a_stream_is_printed_as_a_line_of_json_per_item(at_shop: Rpcfw) -> None:
    lines = at_shop("call", "shop.Orders.watch", "count=2").out.splitlines()
    assert [json.loads(line)["count"] for line in lines] == [0, 1]


def test_the_output_of_one_stream_is_the_input_of_another(at_shop: Rpcfw) -> None:
    items = at_shop("call", "shop.Orders.watch", "count=4").out
    assert at_shop("call", "shop.Orders.upload", "note=!", stdin=items).out == "6 in 4!\n"


def test_a_stream_of_text_takes_plain_lines_from_stdin_or_a_file(at_shop: Rpcfw, folder: Path) -> None:
    text = '\nno, "yes"\n\n 7 \n"quoted"\n'
    (folder / "lines.txt").write_text(text)
    expected = ["", 'no, "yes"', "", " 7 ", '"quoted"']
    for done in (
        at_shop("call", "shop.Orders.echo", stdin=text),
        at_shop("call", "shop.Orders.echo", "lines=@lines.txt"),
        at_shop("call", "shop.Orders.echo", "--raw-input", stdin=text),
    ):
        assert [json.loads(line) for line in done.out.splitlines()] == expected, done.err


def test_a_stream_of_text_whose_first_line_is_json_is_json(at_shop: Rpcfw) -> None:
    text = '"a\\n"\n\n"b"\n'
    assert at_shop("call", "shop.Orders.echo", stdin=text).out == '"a\\n"\n"b"\n'
    raw = at_shop("call", "shop.Orders.echo", "--raw-input", stdin=text).out.splitlines()
    assert [json.loads(line) for line in raw] == ['"a\\n"', "", '"b"']
    mixed = at_shop("call", "shop.Orders.echo", stdin='"a"\nb\n')
    assert mixed.code == 2
    assert "invalid JSON on line 2 of stdin" in mixed.err
    assert "--raw-input sends each line as text" in mixed.err


def test_items_and_messages_come_from_files(at_shop: Rpcfw, folder: Path) -> None:
    (folder / "all.json").write_text('{"order_id": 7}')
    assert at_shop("call", "shop.Orders.get", "--args", "@all.json", "--json").code == 0
    (folder / "item.json").write_text('{"sku": "tea",\n "count": 2}')
    (folder / "items.jsonl").write_text('{"sku": "a"}\n{"sku": "b", "count": 3}\n')
    done = at_shop("call", "shop.Orders.place", "item=@item.json")
    assert done.out == "Item(sku='tea', count=2, picture=b'') None\n"
    assert at_shop("call", "shop.Orders.upload", "items=@items.jsonl", "note=!").out == "4 in 2!\n"
    (folder / "item.json").write_text('{"sku": "tea",}')
    wrong = at_shop("call", "shop.Orders.place", "item=@item.json")
    assert wrong.code == 2
    assert "item=@item.json: the file is not valid JSON: line 1" in wrong.err
    assert (
        "'@' must be followed by a file path" in at_shop("call", "shop.Orders.upload", "items=@nowhere").err
    )


def test_bytes_stream_as_they_are_from_a_file(at_shop: Rpcfw, folder: Path) -> None:
    (folder / "data").write_bytes(bytes(range(256)) * 512)
    done = at_shop("call", "shop.Orders.weigh", "data=@data", "--raw-input")
    assert done.out == "131072\n"


def test_both_sides_may_stream(at_shop: Rpcfw) -> None:
    assert at_shop("call", "shop.Orders.double", stdin="1\n\n2\n").out == "2\n4\n"


def test_invalid_json_on_stdin_is_reported_with_its_line_number(at_shop: Rpcfw) -> None:
    done = at_shop("call", "shop.Orders.double", stdin="1\ntwo\n")
    assert done.code == 2
    assert "invalid JSON on line 2 of stdin" in done.err


def test_replies_of_one_way_calls_and_of_nothing(at_shop: Rpcfw) -> None:
    assert at_shop("call", "shop.Orders.tell", "what=x") == at_shop("call", "shop.Orders.tell", "what=y")
    assert at_shop("call", "shop.Orders.tell", "what=x").out == ""
    assert at_shop("call", "shop.Orders.nothing").out == "null\n"


def test_metadata_is_sent_and_received(at_shop: Rpcfw) -> None:
    done = at_shop("call", "shop.Orders.nothing", "-m", "caller=ada", "--show-metadata")
    assert done.err == "served-by: ada\n"
    done = at_shop("call", "shop.Orders.nothing", "-m", "caller=ada", "-m", "caller=bob", "--show-metadata")
    assert done.err.replace("\nserved-by:", ",") == "served-by: ada, bob\n"


def test_a_declared_error_is_reported_with_its_fields_and_exits_with_1(at_shop: Rpcfw) -> None:
    place = ("call", "shop.Orders.place", 'item={"sku": "x", "count": 9}')
    for_people, for_programs = at_shop(*place), at_shop(*place, "--json")
    assert (for_people.code, for_people.out) == (1, "")
    assert for_people.err == 'error: OutOfStock: sku="x", left=5\n'
    assert for_programs.code == 1
    assert json.loads(for_programs.err) == {"error": "OutOfStock", "fields": {"sku": "x", "left": 5}}


def test_a_declared_error_without_fields_is_reported_with_its_arguments(at_shop: Rpcfw) -> None:
    done = at_shop("call", "shop.Orders.place", 'item={"sku": "closed"}')
    assert (done.code, done.err) == (1, "error: Closed: until: Monday\n")


def test_an_undeclared_error_exits_with_1_and_shows_no_traceback_of_ours(at_shop: Rpcfw) -> None:
    done = at_shop("call", "shop.Orders.fail")
    assert done.code == 1
    assert done.err.startswith("error: UNKNOWN: shop.Orders/fail failed with ZeroDivisionError")
    assert "Traceback" not in done.err
    assert "Traceback" in at_shop("call", "shop.Orders.fail", "--debug").err


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (
            ["shop.Orders.get"],
            "missing required argument 'order_id'; method signature: get(order_id: int, color: Color = 'red')",
        ),
        (["shop.Orders.get", "7"], "'7': expected key=value; use order_id=7; method signature: get("),
        (["shop.Orders.get", "color", "red"], "'color': expected key=value; use color=VALUE"),
        (
            ["shop.Orders.get", "tcp://127.0.0.1:1"],
            "specify the server URL before the method name, or use -e URL",
        ),
        (["shop.Orders.get", "order_id=x"], "order_id='x'; expected int"),
        (["shop.Orders.get", "order=7"], "unknown parameter 'order'"),
        (["shop.Orders.upload", "items=[]"], "read from stdin"),
        (
            ["shop.Orders.place", 'item={"skuu": "x"}'],
            "Item has no field 'skuu'; its fields are sku, count, picture",
        ),
        (
            ["shop.Orders.place", "item=x"],
            "item='x' is not valid JSON; expected Item, such as item='{\"sku\": ...",
        ),
        (["shop.Orders.back", "data=base64:?"], "is not valid base64"),
        (["shop.Orders.back", "data=@nowhere"], "'@' must be followed by a file path"),
        (
            ["shop.Orders.get", "--args", "[]"],
            "--args must be a JSON object such as {\"key\": ...}, got '[]'",
        ),
        (
            ["shop.Orders.get", '[7, "red", 1]'],
            "expected at most 2, got 3; method signature: get(order_id: int",
        ),
        (["shop.Orders.get", '{"order": 7}'], "unknown parameter 'order'"),
        (["shop.Orders.get", "[7"], "invalid JSON '[7'"),
        (["shop.Orders.get", "[7]", "color=red"], "'[7]': expected key=value"),
        (["shop.Orders.get", "[7]", "--args", "{}"], "cannot combine --args with the JSON arguments '[7]'"),
        (
            ["shop.Orders.place", 'item={"sku": "x", "sku": "y"}'],
            "the key 'sku' appears twice; remove the duplicate",
        ),
        (["shop.Orders.place", "item={“sku”: 1}"], 'replace the typographic quote “ with "'),
        (["shop.Orders.get", "--args", '{"order_id": 1, "order_id": 2}'], "'order_id' appears twice"),
        (
            ["shop.Orders.kinds", "note=\udcfc"],
            "'note=\\udcfc' is not valid UTF-8; set your terminal and locale to UTF-8",
        ),
        (["shop.Orders.nothing", "-m", "a=\udcfc"], "the value of --metadata a is not valid UTF-8"),
        (["shop.Orders.nothing", "-m", "x"], "invalid --metadata 'x': expected key=value"),
        (["shop.Orders"], "specify one of its methods: get, place"),
        (
            ["shop.Orders.get", "-e", "127.0.0.1"],
            "expected one of tcp://",
        ),
    ],
)
def test_wrong_usage_is_reported_with_the_fix_and_exits_with_2(
    at_shop: Rpcfw, arguments: list[str], said: str
) -> None:
    done = at_shop("call", *arguments)
    assert (done.code, done.out) == (2, "")
    assert said in done.err


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (
            ["shop.Orders.gett", "order_id=7"],
            "shop.Orders has no method 'gett'; available methods: get, place, ",
        ),
        (["shop.Orders.gett", "order_id=7"], "; did you mean get?"),
        (
            ["shp.Orders.get", "order_id=7"],
            "unknown service 'shp.Orders' on this server; available services: shop.Orders",
        ),
        (
            ["get"],
            "unknown service 'get' on this server; available services: shop.Orders; did you mean shop.Orders.get?",
        ),
        (["Orders.get"], "did you mean shop.Orders?"),
        (
            ["shop.Orders.place", 'item={"sku": 1}'],
            "INVALID_ARGUMENT: shop.Orders/place: item.sku: expected `str`",
        ),
    ],
)
def test_a_rejected_call_exits_with_4(at_shop: Rpcfw, arguments: list[str], said: str) -> None:
    done = at_shop("call", *arguments)
    assert (done.code, done.out) == (4, "")
    assert said in done.err


def test_no_server_and_no_reply_in_time_exit_with_3(at_shop: Rpcfw, rpcfw: Rpcfw, tmp_path: Path) -> None:
    nobody = rpcfw("call", "shop.Orders.get", "-e", f"unix://{tmp_path}/nobody.sock", "--json")
    assert nobody.code == 3
    assert json.loads(nobody.err)["error"] == "UNAVAILABLE"
    late = at_shop("call", "shop.Orders.forever", "--timeout", "0.05")
    assert late.code == 3
    assert "DEADLINE_EXCEEDED" in late.err


@pytest.mark.slow
def test_a_closed_output_pipe_ends_the_call_quietly(shop: str) -> None:
    caller = subprocess.Popen(
        [*RPCFW, "call", "shop.Orders.watch", "count=1000000", "-e", shop],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env={**os.environ},
    )
    assert caller.stdout is not None
    assert caller.stderr is not None
    with caller.stdout as out, caller.stderr as err:
        assert json.loads(out.readline())["count"] == 0
        out.close()
        assert caller.wait(TIMEOUT_S) == 141
        assert err.read() == b""


@pytest.mark.slow
def test_a_call_that_ends_does_not_wait_for_a_silent_stdin(shop: str) -> None:
    command = [*RPCFW, "call", "shop.Orders.double", "-e", shop, "--timeout", "0.1"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as caller:
        assert caller.wait(TIMEOUT_S) == 3
        assert caller.stderr is not None
        text = caller.stderr.read()
        assert text.startswith("error: DEADLINE_EXCEEDED")
        assert text.count("\n") == 1


def test_an_argument_given_twice_is_rejected(at_shop: Rpcfw) -> None:
    done = at_shop("call", "shop.Orders.get", "order_id=1", "order_id=2")
    assert done.code == 2
    assert "duplicate argument 'order_id' in 'order_id=2'" in done.err


@pytest.mark.slow_cases
@pytest.mark.parametrize("written", ['"{}"\r', " '{}'", "{}\n", "TCP{}"])
def test_an_endpoint_variable_accepts_the_formatting_of_settings_files(
    rpcfw: Rpcfw, shop: str, written: str
) -> None:
    endpoint = written.format(shop.removeprefix("tcp") if written.startswith("TCP") else shop)
    assert rpcfw("call", "shop.Orders.get", "order_id =1", "--json", RPCFW_ENDPOINT=endpoint).code == 0
