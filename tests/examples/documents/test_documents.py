"""The documents example, on SQLite and PostgreSQL. tests/docs runs the demo in its README."""

import asyncio
import contextlib

import httpx
import numpy as np
import pytest
from sqlalchemy import event, make_url
from sqlalchemy.orm import Session

import rpcfw
from examples.documents import store
from examples.documents.__main__ import chunks, main
from examples.documents.contract import Change, Document, Documents, Embeddings, NoSuchDocument
from examples.documents.embeddings import ModelServer
from examples.documents.model import Model
from examples.documents.server import create
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from tests.docs.pages import ROOT
from tests.examples.transactions.database_servers import Postgresql
from tests.registry.servers import owned
from tests.support.harness import until

pytestmark = pytest.mark.scenarios


@pytest.fixture(scope="module")
def postgresql():
    with owned(Postgresql()) as server:
        asyncio.run(server.start())
        yield server


@pytest.fixture(params=["sqlite", pytest.param("postgresql", marks=pytest.mark.integration)])
def url(request, monkeypatch):
    monkeypatch.delenv("DOCUMENTS_DATABASE", raising=False)
    if request.param == "sqlite":
        return None
    return str(make_url(request.getfixturevalue("postgresql").new_url()).set(drivername="postgresql+psycopg"))


@pytest.fixture
async def server(tmp_path, url):
    async with (
        create(str(tmp_path), url) as services,
        rpcfw.serve(*services, protocols=[Http(), Grpc()]) as server,
    ):
        yield server


@pytest.fixture
async def documents(server):
    async with rpcfw.connect(server.endpoint) as client:
        yield client.stub(Documents)


@pytest.fixture
def files(tmp_path):
    return lambda: list((tmp_path / "files").iterdir())


@contextlib.contextmanager
def fails_with(code):
    with pytest.raises(rpcfw.RpcError) as raised:
        yield
    assert raised.value.code.name == code


@pytest.mark.parametrize("text", ["", "tea " * 200_000], ids=["empty", "large"])
async def test_a_file_is_uploaded_downloaded_and_deleted(documents, files, text):
    assert await documents.upload("Tea", chunks(text)) == Document(
        id=1, title="Tea", author="", size=len(text)
    )
    assert b"".join([piece async for piece in documents.download(1)]) == text.encode()
    await documents.delete(1)
    assert files() == []
    with pytest.raises(NoSuchDocument):
        await anext(documents.download(1))


@pytest.mark.parametrize("scheme", ["tcp", "grpc"])
async def test_an_update_changes_only_the_fields_that_are_set(server, scheme):
    async with rpcfw.connect(f"{scheme}://127.0.0.1:{server.endpoint.port}") as client:
        documents = client.stub(Documents)
        await documents.upload("Tea", chunks("tea"))
        for change, expected in [
            (Change(author="Ada"), ("Tea", "Ada")),
            (Change(title="Green tea"), ("Green tea", "Ada")),
            (Change(author=""), ("Green tea", "")),
        ]:
            await documents.update(1, change)
            (stored,) = await documents.search("tea")
            assert (stored.title, stored.author) == expected


async def test_a_failed_commit_fails_the_update_and_changes_nothing(documents):
    stored = [await documents.upload(title, chunks(title)) for title in ("Tea", "Trains")]
    with fails_with("ALREADY_EXISTS"):
        await documents.update(2, Change(title="Tea", author="Bob"))
    assert await documents.search("tea") == stored
    assert await documents.search("trains", limit=1) == stored[1:]


async def test_a_rejected_upload_leaves_no_file_and_no_row(documents, files, monkeypatch):
    def fail(session):
        raise rpcfw.RpcError(rpcfw.Code.ABORTED, "the commit failed")

    first = await documents.upload("Tea", chunks("tea"))
    monkeypatch.setattr(store, "MAX_FILE_BYTES", 5)
    for title, text, code in [
        ("Tea", "again", "ALREADY_EXISTS"),
        ("Large", "123456", "INVALID_ARGUMENT"),
        ("a\0", "tea", "INVALID_ARGUMENT"),
        ("", "tea", "INVALID_ARGUMENT"),
    ]:
        with fails_with(code):
            await documents.upload(title, chunks(text))
    with contextlib.ExitStack() as stack:
        event.listen(Session, "before_commit", fail)
        stack.callback(event.remove, Session, "before_commit", fail)
        with fails_with("ABORTED"):
            await documents.upload("Trains", chunks("train"))
    assert len(files()) == 1
    assert await documents.search("") == [first]


async def test_a_cancelled_upload_leaves_no_file_and_no_row(server, documents, files):
    async def endless():
        yield b"tea"
        await asyncio.Event().wait()

    upload = asyncio.ensure_future(documents.upload("Tea", endless()))
    await until(files)
    upload.cancel()
    await until(lambda: not server.running)
    assert files() == []
    assert await documents.search("tea") == []


async def test_the_http_requests_of_the_readme_work(server):
    async with httpx.AsyncClient(base_url=f"http://127.0.0.1:{server.endpoint.port}", timeout=60) as web:
        await web.post("/documents.Documents/upload?title=Readme", content=b"rpc")
        await web.patch("/documents/1", json={"author": "Ada"})
        found = await web.get("/documents?query=rpc")
        assert found.json() == [{"id": 1, "title": "Readme", "author": "Ada", "size": 3}]
        assert (await web.patch("/documents/2", json={})).status_code == 404


async def test_the_demo_can_run_twice_on_one_database(tmp_path, url, capsys):
    for _ in range(2):
        await main(str(tmp_path), url)
    assert capsys.readouterr().out.count("Best match: Tea by Ada") == 2


async def test_concurrent_texts_share_a_batch_and_get_their_own_vectors(rpcfw_memory, virtual_clock):
    class Recording(Model):
        def encode(self, texts):
            sizes.append(len(texts))
            return super().encode(texts)

    sizes, texts = [], [f"page {number}" for number in range(100)]
    async with rpcfw_memory(ModelServer(Recording())) as client:
        vectors = await asyncio.gather(*map(client.stub(Embeddings).embed, texts))
    assert sizes == [64, 36]
    assert {(vector.dtype.name, vector.shape) for vector in vectors} == {("float32", (256,))}
    assert np.allclose(vectors, Model().encode(texts), rtol=1e-7, atol=1e-5)


@pytest.mark.parametrize(
    ("prompt", "limit", "expected"),
    [
        ("Trains", 20, "leave from platform two"),
        ("Trains", 2, "leave from"),
        ("unknown", 20, ""),
        ("", 20, ""),
    ],
)
async def test_tokens_are_streamed_up_to_the_limit(rpcfw_memory, prompt, limit, expected):
    async with rpcfw_memory(ModelServer(Model())) as client:
        assert [token async for token in client.stub(Embeddings).generate(prompt, limit)] == expected.split()


def test_the_example_has_fewer_than_400_lines_and_no_ignores():
    source = "".join(path.read_text() for path in (ROOT / "examples/documents").glob("*.py"))
    assert 0 < len(source.splitlines()) < 400
    assert "ignore" not in source
