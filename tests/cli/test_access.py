"""Every command accepts the same forms of server address and reports invalid ones."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.cli.conftest import Rpcfw

COMMANDS = [
    ["call", "shop.Orders.get", "order_id=7"],
    ["list"],
    ["describe"],
    ["describe", "shop.Orders"],
    ["services"],
    ["services", "shop.Orders"],
    ["bench", "shop.Orders.get", "order_id=7", "--calls", "2"],
]


@pytest.mark.slow
@pytest.mark.parametrize("command", COMMANDS, ids=" ".join)
def test_every_command_takes_a_server_and_a_registry_in_every_way(
    rpcfw: Rpcfw, shop: str, folder: Path, command: Sequence[str]
) -> None:
    (folder / "services.toml").write_text(f'[services]\n"shop.Orders" = ["{shop}"]\n')
    name, *rest = command
    listed = f"file://{folder}/services.toml"
    done = [
        rpcfw(*command, "-e", shop),
        rpcfw(name, shop, *rest),
        rpcfw(*command, "--registry", listed),
        rpcfw(*command, RPCFW_ENDPOINT=listed),
    ]
    assert [(one.code, one.out != "") for one in done] == [(0, True)] * 4, done


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (
            ["list", "tcp://127.0.0.1:1", "-e", "zeroconf://"],
            "multiple servers specified ('tcp://127.0.0.1:1' and 'zeroconf://')",
        ),
        (["call", "-e", "127.0.0.1", "A.b"], "invalid server or registry URL '127.0.0.1'"),
        (
            ["call", "tcp://127.0.0.1:7000"],
            "must be followed by a method name: tcp://127.0.0.1:7000 SERVICE.METHOD",
        ),
        (["describe", "A", "B"], "expected a server URL such as tcp://127.0.0.1:7000, got 'A'"),
        (["bench"], "missing method name; expected: SERVICE.METHOD"),
    ],
)
def test_an_invalid_server_address_is_reported(rpcfw: Rpcfw, arguments: Sequence[str], said: str) -> None:
    done = rpcfw(*arguments)
    assert done.code == 2
    assert said in done.err


def test_an_unreachable_default_address_suggests_how_to_pass_another(
    rpcfw: Rpcfw, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    nobody = f"unix://{folder}/nobody.sock"
    monkeypatch.setattr("rpcfw._cli.access.DEFAULT_ENDPOINT", nobody)
    done = rpcfw("list")
    assert done.code == 3
    assert done.err.endswith("; specify a server with -e URL\n")
    assert "was named" not in rpcfw("list", nobody).err
