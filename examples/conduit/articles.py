"""Articles, favorites, comments and tags."""

import re
import secrets
from typing import Annotated, Any

from sqlalchemy import func, select

from examples.conduit import messages as m
from examples.conduit.store import STORE, Service, Store
from examples.conduit.tables import ArticleRow, CommentRow, TagRow, UserRow, favorites, follows
from rpcfw import Code, RpcError, auth, guard, http, service


async def is_author(slug: str, db: Store = STORE) -> None:
    if (await db.find(ArticleRow, slug=slug)).author_id != db.caller:
        raise RpcError(Code.PERMISSION_DENIED, "only the author can change an article")


async def page_of(db: Store, page: m.Page, *conditions: Any) -> m.ArticleList:
    query = select(ArticleRow).join(UserRow).where(*conditions)
    count = await db.scalar(select(func.count()).select_from(query.subquery()))
    rows = await db.scalars(query.order_by(ArticleRow.id.desc()).limit(page.limit).offset(page.offset))
    return {"articles": [await db.article(row) for row in rows], "articlesCount": count or 0}


@service("conduit.Articles")
@auth.requires()
class Articles(Service):
    @http.get("/api/articles")
    @auth.public
    async def search(self, query: Annotated[m.Search, http.Query()], db: Store = STORE) -> m.ArticleList:
        by_tag = not query.tag or ArticleRow.tags.any(name=query.tag)
        by_fan = not query.favorited or ArticleRow.fans.any(username=query.favorited)
        return await page_of(db, query, by_tag, by_fan, not query.author or UserRow.username == query.author)

    @http.get("/api/articles/feed")
    async def feed(self, page: Annotated[m.Page, http.Query()], db: Store = STORE) -> m.ArticleList:
        return await page_of(db, page, UserRow.id.in_(select(follows.c.target).filter_by(user=db.caller)))

    @http.post("/api/articles", status=201, body="*")
    async def create(self, article: m.NewArticle, db: Store = STORE) -> m.OneArticle:
        slug = "-".join([*re.findall(r"\w+", article.title.lower()), secrets.token_hex(4)])
        row = ArticleRow(**article.model_dump(exclude={"tag_list"}), slug=slug, author_id=db.caller)
        await db.save(row, tags=[TagRow(name=name) for name in set(article.tag_list)], fans=set())
        return {"article": await db.article(row)}

    @http.get("/api/articles/{slug}")
    @auth.public
    async def get(self, slug: str, db: Store = STORE) -> m.OneArticle:
        return {"article": await db.article(await db.find(ArticleRow, slug=slug))}

    @http.put("/api/articles/{slug}", body="*")
    @guard(is_author)
    async def edit(self, slug: str, article: m.ArticleChanges, db: Store = STORE) -> m.OneArticle:
        await db.save(await db.find(ArticleRow, slug=slug), **article.model_dump(exclude_none=True))
        return await self.get(slug, db)

    @http.delete("/api/articles/{slug}", status=204)
    @guard(is_author)
    async def delete(self, slug: str, db: Store = STORE) -> None:
        await db.delete(await db.find(ArticleRow, slug=slug))

    @http.post("/api/articles/{slug}/favorite")
    async def favorite(self, slug: str, db: Store = STORE) -> m.OneArticle:
        await db.link(favorites, await db.find(ArticleRow, slug=slug), exists=True)
        return await self.get(slug, db)

    @http.delete("/api/articles/{slug}/favorite")
    async def unfavorite(self, slug: str, db: Store = STORE) -> m.OneArticle:
        await db.link(favorites, await db.find(ArticleRow, slug=slug), exists=False)
        return await self.get(slug, db)

    @http.get("/api/articles/{slug}/comments")
    @auth.public
    async def comments(self, slug: str, db: Store = STORE) -> m.CommentList:
        query = select(CommentRow).filter_by(article_id=(await db.find(ArticleRow, slug=slug)).id)
        return {"comments": [await db.comment(row) for row in await db.scalars(query.order_by("id"))]}

    @http.post("/api/articles/{slug}/comments", body="*")
    async def add_comment(self, slug: str, comment: m.NewComment, db: Store = STORE) -> m.OneComment:
        row = CommentRow(article_id=(await db.find(ArticleRow, slug=slug)).id, author_id=db.caller)
        return {"comment": await db.comment(await db.save(row, body=comment.body))}

    @http.delete("/api/articles/{slug}/comments/{number}", status=204)
    async def delete_comment(self, slug: str, number: m.Number, db: Store = STORE) -> None:
        article = await db.find(ArticleRow, slug=slug)
        await db.delete(await db.find(CommentRow, id=number, article_id=article.id, author_id=db.caller))

    @http.get("/api/tags")
    @auth.public
    async def tags(self, db: Store = STORE) -> m.TagList:
        return {"tags": [*await db.scalars(select(TagRow.name).distinct().order_by(TagRow.name))]}
