"""Commands read credentials from a file or the environment."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from tests.cli.conftest import Rpcfw, processes

pytestmark = pytest.mark.scenarios

TOKEN = "sesame"
GUARDED = f"""
import rpcfw

def login(handler):
    async def check(call):
        if call.metadata.get("authorization") != "Bearer {TOKEN}":
            raise rpcfw.RpcError(rpcfw.Code.UNAUTHENTICATED, "log in first")
        return await handler(call)
    return check

@rpcfw.service("shop.Users")
class Users:
    async def get(self, user_id: int = 7) -> str:
        return rpcfw.current_call().metadata.get("trace", "") + str(user_id)

server = rpcfw.serve(Users(), listen="tcp://127.0.0.1:0", middleware=[login])
"""
COMMANDS = [
    ["call", "shop.Users.get"],
    ["list"],
    ["describe", "shop.Users"],
    ["bench", "shop.Users.get", "--calls", "2", "--in-flight", "1"],
    ["call", "rpcfw.Health.check"],
    ["services"],
]


@pytest.fixture(scope="module")
def guarded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    place = tmp_path_factory.mktemp("guarded")
    (place / "guarded.py").write_text(GUARDED)
    with processes(place) as begin:
        yield begin("run", "guarded.py:server").serving()[0]


@pytest.fixture
def token(folder: Path) -> str:
    """The path of a file with the token, as editors leave it."""
    (folder / "token.txt").write_text(f"{TOKEN}\n")
    (folder / "header.txt").write_text(f"Bearer {TOKEN}\r\n")
    return "token.txt"


@pytest.mark.slow_cases
@pytest.mark.parametrize("command", COMMANDS, ids=" ".join)
def test_every_command_logs_in_by_a_file_or_the_environment(
    rpcfw: Rpcfw, guarded: str, token: str, command: Sequence[str]
) -> None:
    refused = rpcfw(*command, "-e", guarded)
    assert (refused.code, refused.out) == (4, "")
    assert "UNAUTHENTICATED: log in first" in refused.err
    for ways, environment in (
        (["-m", "Authorization=@header.txt"], {}),
        (["-m", f"authorization=Bearer {TOKEN}"], {"RPCFW_TOKEN": "wrong"}),
        (["--token-file", token], {}),
        ([], {"RPCFW_TOKEN": TOKEN}),
    ):
        done = rpcfw(*command, "-e", guarded, *ways, **environment)
        assert done.code == 0, done.err
        assert TOKEN not in done.out + done.err


def test_a_command_line_to_copy_has_the_file_of_the_token_and_no_secret(
    rpcfw: Rpcfw, guarded: str, token: str
) -> None:
    told = rpcfw("describe", "shop.Users", "-e", guarded, "--token-file", token, "-m", "trace=mine").out
    line = told.splitlines()[-1]
    assert line == f"try: rpcfw call shop.Users.get --endpoint {guarded} --token-file token.txt -m trace=..."
    again = line.removeprefix("try: rpcfw ").replace("...", "a").split()
    assert rpcfw(*again).out == "a7\n"


@pytest.mark.parametrize(
    ("options", "said"),
    [
        (["-m", "authorization: Bearer sesame"], "invalid --metadata 'authoriz...': expected key=value"),
        (["-m", "authorization=@nowhere"], "--metadata authorization=@nowhere: no such file"),
        (["--token-file", "empty"], "--token-file empty is empty; expected a single token"),
        (["--token-file", "two"], "--token-file two contains whitespace"),
    ],
)
def test_invalid_metadata_is_reported_without_its_value(
    rpcfw: Rpcfw, folder: Path, options: list[str], said: str
) -> None:
    (folder / "empty").write_text("\n")
    (folder / "two").write_text(f"{TOKEN}\n{TOKEN}\n")
    done = rpcfw("list", *options)
    assert done.code == 2
    assert said in done.err
    assert TOKEN not in done.err


def test_a_value_with_an_at_that_names_no_file_is_sent_as_it_is(
    rpcfw: Rpcfw, guarded: str, token: str
) -> None:
    done = rpcfw("call", "shop.Users.get", "-e", guarded, "--token-file", token, "-m", "trace=@ada")
    assert done.out == "@ada7\n"
    assert done.err == "--metadata trace=@ada: no such file; sending the literal value '@ada' instead\n"


@pytest.mark.slow
def test_credentials_are_sent_to_servers_found_through_a_registry(
    rpcfw: Rpcfw, guarded: str, token: str, folder: Path
) -> None:
    (folder / "services.toml").write_text(f'[services]\n"shop.Users" = ["{guarded}"]\n')
    at = ["--registry", f"file://{folder}/services.toml", "--token-file", token]
    assert rpcfw("call", "shop.Users.get", *at).out == "7\n"
    assert json.loads(rpcfw("list", *at, "--json").out)[0]["methods"] == ["get"]
    assert " SERVING " in rpcfw("services", *at).out
