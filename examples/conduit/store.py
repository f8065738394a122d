"""The dependency that gives each call a transaction, and shows rows as its caller sees them."""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any

from sqlalchemy import Table, select, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession

from examples.conduit.messages import Article, Comment, Profile
from examples.conduit.tables import ArticleRow, Base, CommentRow, UserRow, follows
from rpcfw import Call, Code, Depends, RpcError


@dataclass
class Service:
    engine: AsyncEngine
    secret: str


class Store(AsyncSession):
    caller = 0

    async def find[Row: Base](self, table: type[Row], **columns: Any) -> Row:
        if (row := await self.scalar(select(table).filter_by(**columns))) is None:
            raise RpcError(Code.NOT_FOUND, f"{table.__name__.removesuffix('Row').lower()} not found")
        return row

    async def save[Row: Base](self, row: Row, **changes: Any) -> Row:
        for name, value in changes.items():
            setattr(row, name, value)
        self.add(row)
        await self.flush()
        return row

    async def link(self, table: Table, target: Base, *, exists: bool) -> None:
        await self.execute(table.delete().filter_by(user=self.caller, target=target.id))
        if exists:
            await self.execute(table.insert().values(user=self.caller, target=target.id))
        await self.refresh(target)

    async def profile(self, user: int) -> Profile:
        link = await self.scalar(select(follows).filter_by(user=self.caller, target=user))
        return Profile(**vars(await self.get_one(UserRow, user)), following=bool(link))

    async def article(self, row: ArticleRow) -> Article:
        values = {**vars(row), "tag_list": sorted(tag.name for tag in row.tags)}
        author, fans = await self.profile(row.author_id), {fan.id for fan in row.fans}
        return Article(**values, author=author, favorited=self.caller in fans, favorites_count=len(fans))

    async def comment(self, row: CommentRow) -> Comment:
        return Comment(**vars(row), author=await self.profile(row.author_id))


async def open_store(self: Service, call: Call) -> AsyncIterator[Store]:
    try:
        async with Store(self.engine) as store, store.begin():
            if self.engine.name == "sqlite":
                await store.execute(text("PRAGMA foreign_keys = ON"))
            store.caller = int(call.principal.name or 0)
            yield store
    except IntegrityError as error:
        raise RpcError(Code.ALREADY_EXISTS, "a name is already in use, or a record was deleted") from error


STORE = Depends(open_store)
