"""A token or key file that stays empty revokes its credentials. One that is being rewritten does not."""

import json
import os
import types

import pytest

import rpcfw
from rpcfw._core.call import Call, enter_call
from rpcfw.auth import JwtTokens, Login, StaticTokens, followed_file, hash_token
from rpcfw.telemetry.statistics import follow_token, require_token
from tests.auth.shop import Orders, served
from tests.auth.test_jwt import OURS, RULES, pem, signed

NOW = 1_800_000_000.0
SECRET = "a-token-of-enough-characters"


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    clock = types.SimpleNamespace(now=NOW, time=lambda: clock.now)
    monkeypatch.setattr(followed_file, "time", clock)
    monkeypatch.setattr(followed_file, "_CHECK_INTERVAL_S", 0)
    return clock


def write(path, data, at=NOW):
    path.write_bytes(data)
    os.utime(path, (at, at))


@pytest.fixture(params=["tokens", "keys"])
def guarded(request, tmp_path):
    """Return a file, its content, and a function that returns whether a server with that file admits Ada."""
    path = tmp_path / "access"
    if request.param == "tokens":
        path.write_text(json.dumps({hash_token(SECRET): {"name": "ada"}}))
        login, token = Login(StaticTokens.of_file(path)), SECRET
    else:
        path.write_text(pem(OURS))
        login, token = Login(JwtTokens(path, algorithms=["ES256"], **RULES)), signed()

    async def is_admitted():
        async with served(login, token) as ada:
            try:
                return await ada.get() == "ada"
            except rpcfw.RpcError as error:
                if error.code is not rpcfw.Code.UNAUTHENTICATED:
                    raise
                return False

    return path, path.read_bytes(), is_admitted


@pytest.mark.parametrize("blank", [b"", b"\n", "\r\n".encode("utf-16")])
@pytest.mark.parametrize("skew_s", [0, 3600])
async def test_a_file_that_stays_empty_admits_nobody(guarded, blank, skew_s, clock, caplog):
    path, content, is_admitted = guarded
    assert await is_admitted()
    write(path, blank, at=NOW + skew_s)
    assert await is_admitted()
    clock.now += 3
    assert not await is_admitted()
    assert not await is_admitted()
    assert caplog.text.count("is empty, so its previous credentials are revoked") == 1
    write(path, content)
    assert await is_admitted()


async def test_an_idle_server_rejects_the_first_call(guarded, caplog):
    path, _, is_admitted = guarded
    assert await is_admitted()
    write(path, b"", at=NOW - 60)
    assert not await is_admitted()
    assert caplog.messages == [f"{path} is empty, so its previous credentials are revoked"]


@pytest.mark.parametrize("is_valid", [True, False])
async def test_a_file_that_is_rewritten_revokes_nothing(guarded, is_valid, clock, caplog):
    path, content, is_admitted = guarded
    write(path, b"")
    assert await is_admitted()
    write(path, content if is_valid else b"{")
    clock.now += 60
    assert await is_admitted()
    assert "still using its previous content" in caplog.text


@pytest.mark.parametrize(
    "metadata", [{}, {"authorization": "Bearer "}, {"authorization": f"Bearer {SECRET}"}]
)
async def test_an_emptied_statistics_or_admin_token_admits_nobody(metadata, tmp_path, caplog):
    path = tmp_path / "token"
    path.write_text(SECRET)
    current = follow_token(path)
    write(path, b"", at=NOW - 60)
    enter_call(Call(rpcfw.spec_of(Orders).methods["get"], ()).with_metadata(metadata))
    with pytest.raises(rpcfw.RpcError, match="missing or wrong"):
        require_token(current())
    assert "credentials are revoked" in caplog.text
