"""The lazy Django rows of a sync method are loaded in its thread, because Django rejects queries on the event loop."""

import subprocess
import sys

import pytest

PROGRAM = """
import asyncio, sys
from collections.abc import AsyncIterator
from unittest import mock

import django, pydantic, rpcfw
from django.conf import settings
from django.db import connection, models
from rpcfw._core import snapshot

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": sys.argv[1]}})
django.setup()

class Folder(models.Model):
    name = models.TextField()
    parent = models.ForeignKey("self", models.CASCADE, null=True)

    class Meta:
        app_label = "files"

class View(pydantic.BaseModel, from_attributes=True):
    name: str
    parent: "View | None"

class Name(pydantic.BaseModel, from_attributes=True):
    name: str

class ByPath(pydantic.BaseModel, from_attributes=True, populate_by_name=True):
    name: str = pydantic.Field(validation_alias=pydantic.AliasPath("parent", "name"))

class ByValidator(Name):
    @pydantic.model_validator(mode="before")
    @classmethod
    def of_parent(cls, value):
        return getattr(value, "parent", value)

@rpcfw.service
class Files:
    def loaded(self) -> Name:
        return self.query()[0]

    def by_path(self) -> ByPath:
        return self.query()[0]

    def by_validator(self) -> ByValidator:
        return self.query()[0]

    def row(self) -> View:
        return Folder.objects.defer("name").get(name="docs")

    def query(self) -> list[View]:
        return list(Folder.objects.filter(name="docs"))

    def nested(self) -> dict[str, list[View]]:
        return {"all": self.query()}

    def stream(self) -> AsyncIterator[View]:
        yield self.row()

def holding(handler):
    async def handle(call):
        results = [await handler(call)]
        return results[0]

    return handle

async def main(middleware):
    expected = View(name="docs", parent=View(name="home", parent=None))
    async with rpcfw.serve(Files(), middleware=middleware) as server, rpcfw.connect(server.endpoint) as client:
        files = client.stub(Files)
        assert await files.row() == expected
        assert await files.query() == [expected]
        assert await files.nested() == {"all": [expected]}
        assert [item async for item in files.stream()] == [expected]
        assert (await files.by_path()).name == "home"
        assert (await files.by_validator()).name == "home"
        with mock.patch("rpcfw._core.results._load_rows") as load_rows:
            assert await files.loaded() == Name(name="docs")
        assert not load_rows.called, "a row without lazy fields was converted twice"
        with mock.patch("rpcfw._core.snapshot._share", wraps=snapshot._share) as share:
            await files.query()
        assert share.called == bool(middleware), "rows that are encoded in their thread need not be listed"

with connection.schema_editor() as editor:
    editor.create_model(Folder)
Folder.objects.create(name="docs", parent=Folder.objects.create(name="home"))
asyncio.run(main([]))
asyncio.run(main([holding]))
"""


@pytest.mark.integration
def test_lazy_rows_are_delivered_behind_a_middleware(tmp_path):
    # Django's settings are global, so the program has its own process.
    program = tmp_path / "files.py"
    program.write_text(PROGRAM)
    subprocess.run([sys.executable, program, tmp_path / "files.db"], check=True, timeout=120)
