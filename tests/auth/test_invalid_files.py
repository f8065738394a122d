"""A token or key file that stays missing or invalid revokes its credentials. One that is being rewritten does not."""

import errno
import json
import os
import pathlib
import shutil
import time
import types

import pytest

import rpcfw
from rpcfw._core.call import Call, enter_call
from rpcfw.auth import JwtTokens, Login, StaticTokens, followed_file, hash_token
from rpcfw.telemetry.statistics import follow_token, require_token
from tests.auth.shop import Orders, served
from tests.auth.test_jwt import OURS, RULES, pem, signed

SECRET = "a-token-of-enough-characters"


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    """Stop the clock at a time just before any of the test's files is changed."""
    clock = types.SimpleNamespace(now=time.time() - 1, time=lambda: clock.now)
    monkeypatch.setattr(followed_file, "time", clock)
    monkeypatch.setattr(followed_file, "_CHECK_INTERVAL_S", 0)
    return clock


def writing(data):
    return lambda path: path.write_bytes(data)


def move_old_draft_into_place(path):
    draft = path.with_name("draft")
    draft.write_text("{")
    os.utime(draft, (0, 0))
    draft.replace(path)


DAMAGE = {
    "empty": writing(b""),
    "blank": writing("\r\n".encode("utf-16")),
    "trailing comma": writing(b'{"sha256:00": {"name": "bob"},}'),
    "old draft": move_old_draft_into_place,
    "deleted": pathlib.Path.unlink,
    "deleted folder": lambda path: shutil.rmtree(path.parent),
}
REVOKED = "its previous credentials are revoked"


def fail_reads(monkeypatch, number):
    def read_bytes(path):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(pathlib.Path, "read_bytes", read_bytes)


@pytest.fixture(params=["tokens", "keys"])
def guarded(request, tmp_path):
    """Return a file, its content, and a function that returns whether a server with that file admits Ada."""
    path = tmp_path / "secrets" / "access"
    path.parent.mkdir()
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


@pytest.mark.parametrize("damage", DAMAGE)
async def test_a_file_that_stays_invalid_admits_nobody_until_it_is_repaired(guarded, damage, clock, caplog):
    path, content, is_admitted = guarded
    assert await is_admitted()
    DAMAGE[damage](path)
    assert await is_admitted()
    clock.now += 2.9
    assert await is_admitted()
    clock.now += 0.2
    assert not await is_admitted()
    assert not await is_admitted()
    kept, revoked = caplog.messages
    assert str(path) in kept
    assert revoked == kept.replace("still using its previous content", REVOKED)
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(content)
    assert await is_admitted()


@pytest.mark.parametrize("damage", DAMAGE)
@pytest.mark.parametrize(("idle_s", "expected"), [(0, True), (60, False)])
async def test_an_idle_server_counts_from_the_change(guarded, damage, idle_s, expected, clock, caplog):
    path, _, is_admitted = guarded
    assert await is_admitted()
    DAMAGE[damage](path)
    clock.now = time.time() + idle_s
    assert await is_admitted() == expected
    assert [REVOKED in message for message in caplog.messages] == [not expected]


async def test_a_file_that_is_rewritten_revokes_nothing(guarded, clock, caplog):
    path, content, is_admitted = guarded
    path.write_bytes(b"")
    assert await is_admitted()
    path.write_bytes(content)
    clock.now += 60
    assert await is_admitted()
    assert REVOKED not in caplog.text


async def test_another_invalid_version_does_not_extend_the_time(guarded, clock, caplog):
    path, _, is_admitted = guarded
    clock.now -= 60
    for version, expected in enumerate([True, True, False, False]):
        path.write_text("{" * (version + 1))
        assert await is_admitted() == expected
        clock.now += 2
    assert [REVOKED in message for message in caplog.messages] == [False, False, True, True]


@pytest.mark.parametrize(
    ("number", "expected"), [(errno.EMFILE, True), (errno.ENFILE, True), (errno.EACCES, False)]
)
async def test_an_unreadable_file_counts_unless_descriptors_are_short(
    guarded, number, expected, clock, monkeypatch, caplog
):
    path, content, is_admitted = guarded
    path.write_bytes(content + b"\n")
    clock.now += 60
    with monkeypatch.context() as patch:
        fail_reads(patch, number)
        assert await is_admitted()
        clock.now += 60
        assert await is_admitted() == expected
    assert await is_admitted()
    assert os.strerror(number) in caplog.text


async def test_a_worker_that_replaces_a_crashed_one_follows_a_missing_file(
    tmp_path, clock, monkeypatch, caplog
):
    path = tmp_path / "token"
    path.write_text(SECRET)
    monkeypatch.setenv("RPCFW_WORKER_COPIES", str(tmp_path))
    follow_token(path)
    path.unlink()
    monkeypatch.setenv("RPCFW_WORKER_CRASHED", "1")
    current = follow_token(path)
    assert current() == SECRET
    clock.now += 4
    assert current() == ""
    assert REVOKED in caplog.text
    path.write_text(SECRET)
    assert current() == SECRET


@pytest.mark.parametrize("damage", ["empty", "deleted"])
@pytest.mark.parametrize(
    "metadata", [{}, {"authorization": "Bearer "}, {"authorization": f"Bearer {SECRET}"}]
)
async def test_a_removed_statistics_or_admin_token_admits_nobody(metadata, damage, tmp_path, clock, caplog):
    path = tmp_path / "token"
    path.write_text(SECRET)
    current = follow_token(path)
    DAMAGE[damage](path)
    clock.now += 60
    enter_call(Call(rpcfw.spec_of(Orders).methods["get"], ()).with_metadata(metadata))
    with pytest.raises(rpcfw.RpcError, match="missing or wrong"):
        require_token(current())
    assert "credentials are revoked" in caplog.text
