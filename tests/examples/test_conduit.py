"""The Conduit example over each protocol. test_generated_python.py covers all of its REST operations."""

import asyncio
import json
import subprocess

import httpx
import pytest

import rpcfw
from examples.conduit.articles import Articles
from examples.conduit.messages import NewArticle, NewUser
from examples.conduit.server import create
from examples.conduit.users import Users
from tests.tools import program


@pytest.fixture
async def conduit(tmp_path, monkeypatch):
    monkeypatch.setenv("CONDUIT_DATABASE", f"sqlite+aiosqlite:///{tmp_path}/conduit.db")
    async with create() as server, server:
        yield server


@pytest.mark.integration
async def test_every_protocol_gets_the_same_article_and_the_same_guard(conduit):
    url = conduit.protocols[0].endpoints[0]
    async with (
        rpcfw.connect(conduit.endpoint) as client,
        httpx.AsyncClient(base_url=url, trust_env=False, verify=False) as web,
    ):
        headers, stubs = {}, {}
        for name in ("ada", "bob"):
            user = NewUser(username=name, email=f"{name}@example.org", password="password")
            headers[name] = {
                "authorization": f"Token {(await client.stub(Users).register(user))['user'].token}"
            }
            stubs[name] = rpcfw.with_options(client.stub(Articles), metadata=headers[name])
        new = NewArticle(title="Tea", description="", body="Brew", tag_list=["tea"])
        slug = (await stubs["ada"].create(new))["article"].slug

        async def grpcurl(method):
            command = [program("grpcurl"), "-plaintext", "-d", json.dumps({"slug": slug})]
            command += [
                "-H",
                f"authorization: {headers['bob']['authorization']}",
                url.removeprefix("http://"),
            ]
            return await asyncio.to_thread(
                subprocess.run, [*command, f"conduit.Articles/{method}"], capture_output=True, text=True
            )

        with pytest.raises(rpcfw.RpcError, match="only the author"):
            await stubs["bob"].delete(slug)
        assert "PermissionDenied" in (await grpcurl("Delete")).stderr
        assert (await web.delete(f"/api/articles/{slug}", headers=headers["bob"])).status_code == 403
        for body in ((await grpcurl("Get")).stdout, (await web.get(f"/api/articles/{slug}")).text):
            assert json.loads(body)["article"]["body"] == "Brew"
