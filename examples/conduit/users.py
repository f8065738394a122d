"""Accounts and profiles."""

import asyncio
import hashlib
import secrets
import time

import jwt
from sqlalchemy import select

from examples.conduit.messages import Credentials, NewUser, OneProfile, OneUser, User, UserChanges
from examples.conduit.store import STORE, Service, Store
from examples.conduit.tables import UserRow, follows
from rpcfw import Code, RpcError, auth, http, service


async def hashed(password: str, stored: bytes = b"") -> bytes:
    salt = stored[:16] or secrets.token_bytes(16)
    return salt + await asyncio.to_thread(hashlib.scrypt, password.encode(), salt=salt, n=2**14, r=8, p=5)


@service("conduit.Users")
@auth.requires()
class Users(Service):
    def _with_token(self, row: UserRow) -> OneUser:
        key = jwt.Key.load(self.secret, "HS256")
        token = jwt.encode({"sub": str(row.id), "exp": int(time.time()) + 86_400}, key, "HS256")
        return {"user": User(**vars(row), token=token)}

    @http.post("/api/users", status=201, body="*")
    @auth.public
    async def register(self, user: NewUser, db: Store = STORE) -> OneUser:
        return self._with_token(await db.save(UserRow(**dict(user)), password=await hashed(user.password)))

    @http.post("/api/users/login", body="*")
    @auth.public
    async def login(self, user: Credentials, db: Store = STORE) -> OneUser:
        row = await db.scalar(select(UserRow).filter_by(email=user.email)) or UserRow(password=b"")
        if not secrets.compare_digest(await hashed(user.password, row.password), row.password):
            raise RpcError(Code.UNAUTHENTICATED, "email or password is invalid")
        return self._with_token(row)

    @http.get("/api/user")
    async def current(self, db: Store = STORE) -> OneUser:
        return self._with_token(await db.find(UserRow, id=db.caller))

    @http.put("/api/user", body="*")
    async def update(self, user: UserChanges, db: Store = STORE) -> OneUser:
        changes: dict[str, object] = dict.fromkeys(user.model_fields_set & {"bio", "image"}, "")
        changes |= user.model_dump(exclude_none=True)
        if user.password:
            changes["password"] = await hashed(user.password)
        return self._with_token(await db.save(await db.find(UserRow, id=db.caller), **changes))

    @http.get("/api/profiles/{username}")
    @auth.public
    async def profile(self, username: str, db: Store = STORE) -> OneProfile:
        return {"profile": await db.profile((await db.find(UserRow, username=username)).id)}

    @http.post("/api/profiles/{username}/follow")
    async def follow(self, username: str, db: Store = STORE) -> OneProfile:
        await db.link(follows, await db.find(UserRow, username=username), exists=True)
        return await self.profile(username, db)

    @http.delete("/api/profiles/{username}/follow")
    async def unfollow(self, username: str, db: Store = STORE) -> OneProfile:
        await db.link(follows, await db.find(UserRow, username=username), exists=False)
        return await self.profile(username, db)
