"""The requests and responses. Their JSON uses camelCase."""

from typing import Annotated, TypedDict

from pydantic import AwareDatetime, BaseModel, ConfigDict, Field
from pydantic.alias_generators import to_camel

Name = Annotated[str, Field(min_length=1, max_length=200)]
Email = Annotated[Name, Field(pattern=r"^[^@\s]+@[^@\s]+$")]
Number = Annotated[int, Field(ge=0, lt=2**31)]
Password = Annotated[str, Field(min_length=8, max_length=200)]


class Message(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, validate_by_name=True, from_attributes=True)


class Credentials(Message):
    email: Email
    password: Name


class NewUser(Credentials):
    password: Password
    username: Name


class UserChanges(Message):
    email: Email | None = None
    password: Password | None = None
    username: Name | None = None
    bio: str | None = None
    image: str | None = None


class Person(Message):
    username: str
    bio: str
    image: str


class User(Person):
    email: str
    token: str


class Profile(Person):
    following: bool


class NewArticle(Message):
    title: Name
    description: str
    body: str
    tag_list: list[Name] = Field(default=[], max_length=20)


class ArticleChanges(Message):
    title: Name | None = None
    description: str | None = None
    body: str | None = None


class Post(Message):
    author: Profile
    created_at: AwareDatetime
    updated_at: AwareDatetime


class Preview(Post):
    slug: str
    title: str
    description: str
    tag_list: list[str]
    favorited: bool
    favorites_count: int


class Article(Preview):
    body: str


class NewComment(Message):
    body: str = Field(min_length=1)


class Comment(Post, NewComment):
    id: int


class Page(Message):
    limit: int = Field(default=20, ge=1, le=1000)
    offset: Number = 0


class Search(Page):
    tag: str | None = None
    author: str | None = None
    favorited: str | None = None


# ruff: noqa: UP013  # each envelope takes one line in this form
OneUser = TypedDict("OneUser", {"user": User})
OneProfile = TypedDict("OneProfile", {"profile": Profile})
OneArticle = TypedDict("OneArticle", {"article": Article})
ArticleList = TypedDict("ArticleList", {"articles": list[Preview], "articlesCount": int})
OneComment = TypedDict("OneComment", {"comment": Comment})
CommentList = TypedDict("CommentList", {"comments": list[Comment]})
TagList = TypedDict("TagList", {"tags": list[str]})
Errors = TypedDict("Errors", {"errors": dict[str, list[str]]})
