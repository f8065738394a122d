"""The files of a service account are decoded like every other text file."""

from pathlib import Path

import pytest

from rpcfw.registry.kubernetes.api import read_account


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_token_is_read_in_any_unicode_encoding(tmp_path: Path, encoding: str) -> None:
    (tmp_path / "token").write_bytes("hunter2\r\n".encode(encoding))
    assert read_account(tmp_path / "token") == "hunter2"


def test_another_encoding_is_reported_without_the_token(tmp_path: Path) -> None:
    (tmp_path / "token").write_bytes(b"hunter2\xfc")
    with pytest.raises(ValueError, match=r"token: line 1: not UTF-8; save it as UTF-8$"):
        read_account(tmp_path / "token")
