"""User accounts: names, roles and password hashes. Passwords are never stored."""

import hashlib
import hmac
import secrets
from collections.abc import Sequence
from pathlib import Path

from examples.shop.database import opened


class Accounts:
    """The accounts in the database at `path`. All methods block, so call them in a thread."""

    def __init__(self, path: Path) -> None:
        self._path = path
        with opened(path) as database:
            database.execute(
                "CREATE TABLE IF NOT EXISTS accounts (name TEXT PRIMARY KEY, salt BLOB, hash BLOB, roles TEXT)"
            )

    def add(self, name: str, password: str, roles: Sequence[str]) -> None:
        """Add an account, or replace the password and roles of an existing one."""
        salt = secrets.token_bytes(16)
        row = [name, salt, hash_password(password, salt), " ".join(roles)]
        with opened(self._path) as database:
            database.execute("INSERT OR REPLACE INTO accounts VALUES (?, ?, ?, ?)", row)

    def roles(self, name: str, password: str) -> Sequence[str] | None:
        """Return the account's roles, or None if the name is unknown or the password is wrong."""
        with opened(self._path) as database:
            rows = database.execute("SELECT salt, hash, roles FROM accounts WHERE name = ?", [name])
            salt, expected, roles = rows.fetchone() or (b"", b"", "")
        # Hash the password for unknown names too, so that timing does not reveal which accounts exist.
        is_right = hmac.compare_digest(hash_password(password, salt), expected)
        return roles.split() if is_right else None


def hash_password(password: str, salt: bytes) -> bytes:
    """Hash a password with scrypt. This takes about 50 ms, which slows down brute-force attacks."""
    return hashlib.scrypt(password.encode(), salt=salt, n=2**14, r=8, p=1)
