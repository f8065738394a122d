"""The SQLAlchemy tables. Times are Unix timestamps."""

import time

from sqlalchemy import Column, ForeignKey, Table
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship


class Base(DeclarativeBase):
    __table_args__ = ({"sqlite_autoincrement": True},)  # never reuse an ID
    id: Mapped[int] = mapped_column(primary_key=True)


def links(name: str, target: str) -> Table:
    user = Column[int]("user", ForeignKey("users.id"), primary_key=True)
    other = Column[int]("target", ForeignKey(target, ondelete="CASCADE"), primary_key=True)
    return Table(name, Base.metadata, user, other)


follows, favorites = links("follows", "users.id"), links("favorites", "articles.id")


class UserRow(Base):
    __tablename__ = "users"
    username: Mapped[str] = mapped_column(unique=True)
    email: Mapped[str] = mapped_column(unique=True)
    password: Mapped[bytes]
    bio: Mapped[str] = mapped_column(default="")
    image: Mapped[str] = mapped_column(default="")


class PostRow(Base):
    __abstract__ = True
    author_id: Mapped[int] = mapped_column(ForeignKey("users.id"))
    body: Mapped[str]
    created_at: Mapped[float] = mapped_column(default=time.time)
    updated_at: Mapped[float] = mapped_column(default=time.time, onupdate=time.time)


class CommentRow(PostRow):
    __tablename__ = "comments"
    article_id: Mapped[int] = mapped_column(ForeignKey("articles.id", ondelete="CASCADE"), index=True)


class TagRow(Base):
    __tablename__ = "tags"
    article_id: Mapped[int] = mapped_column(ForeignKey("articles.id", ondelete="CASCADE"), index=True)
    name: Mapped[str]


class ArticleRow(PostRow):
    __tablename__ = "articles"
    slug: Mapped[str] = mapped_column(unique=True)
    title: Mapped[str]
    description: Mapped[str]
    tags: Mapped[list[TagRow]] = relationship(lazy="selectin", cascade="all, delete")
    fans: Mapped[set[UserRow]] = relationship(lazy="selectin", secondary=favorites, viewonly=True)
