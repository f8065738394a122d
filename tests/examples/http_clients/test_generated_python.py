"""A client from openapi-python-client calls every operation of the shop and of Conduit."""

import asyncio
import importlib
import json
import subprocess
import typing

import pytest

from tests.examples.http_clients.conftest import TIMEOUT_S, client
from tests.examples.test_conduit import conduit  # noqa: F401  # a fixture
from tests.tools import program

pytestmark = pytest.mark.integration


def plain(value):
    return (
        [*map(plain, value)]
        if isinstance(value, list)
        else value.to_dict()
        if hasattr(value, "to_dict")
        else value
    )


class Generated:
    """Generates a client, and checks that it returns what the server sent."""

    def __init__(self, folder, url, token=""):
        with client(url, token) as web:
            document = web.get("/openapi.json").raise_for_status().json()
        folder.with_suffix(".json").write_text(json.dumps(document))
        folder.with_suffix(".yml").write_text("post_hooks: []")
        options = (
            f"--path {folder.name}.json --config {folder.name}.yml --output-path {folder.name} --meta none"
        )
        command = [program("openapi-python-client"), "generate", *options.split()]
        subprocess.run(command, cwd=folder.parent, check=True, timeout=TIMEOUT_S)
        importlib.invalidate_caches()
        self.package, self.url = importlib.import_module(folder.name), url
        self.uncalled = {
            each["operationId"].lower() for path in document["paths"].values() for each in path.values()
        }

    def __call__(self, operation, token, status=None, **arguments):
        tag = "_".join(operation.split("_")[:2])
        call = importlib.import_module(f"{self.package.__name__}.api.{tag}.{operation}").sync_detailed
        hints = call.__annotations__
        if fields := {name: arguments.pop(name) for name in [*arguments] if name not in hints}:
            body = (*typing.get_args(hints["body"]), hints["body"])[0]  # noqa: TID251
            items = typing.get_args(body)  # noqa: TID251
            arguments["body"] = (
                [*map(items[0].from_dict, *fields.values(), strict=False)]
                if items
                else body.from_dict(fields)
            )
        with self.package.AuthenticatedClient(
            self.url, token or "none", httpx_args={"trust_env": False}
        ) as web:
            response = call(client=web, **arguments)
        assert response.status_code == status if status else response.status_code < 300, response.content
        text, result = response.content.decode().replace('Z"', '+00:00"'), plain(response.parsed)
        assert result == (
            text if "ndjson" in response.headers.get("content-type", "") else json.loads(text or "null")
        )
        self.uncalled.discard(operation)
        return result


def test_every_operation_of_the_shop(shop, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    apis = {
        name: Generated(tmp_path / f"{name}_api", getattr(shop, name), shop.staff)
        for name in ("catalog", "cart")
    }
    for is_rest in (True, False):

        def call(name, verb, token=shop.customer, is_rest=is_rest, **arguments):
            return apis[name.split("_")[0]](f"shop_{name}" + f"_{verb}" * is_rest, token, **arguments)

        products = [{"sku": sku, "name": "zither", "price_cents": 5} for sku in ("Z1", "Z2")]
        assert call("catalog_upload", "put", shop.staff, products=products) == 2
        assert call("catalog_search", "get", text="zither") == products
        assert call("catalog_set_price", "put", shop.staff, sku="Z1", price_cents=7) == call(
            "catalog_product", "get", sku="Z1"
        )
        assert call("catalog_product", "get", status=404, sku="Z3")["details"] == {"sku": "Z3"}
        assert call("catalog_watch_price", "get", sku="Z1", limit=1) == '{"result":7}\n'
        assert call("cart_put", "put", sku="Z1", quantity=2) == call("cart_contents", "get")
        order = call("cart_place_order", "post")["order_id"]
        assert call("cart_pay", "post", order_id=order, card="4242 4242 4242 4242")["total_cents"] == 14
    assert [api.uncalled for api in apis.values()] == [set(), set()]


async def test_every_operation_of_conduit(conduit, tmp_path, monkeypatch):  # noqa: F811  # a fixture
    monkeypatch.syspath_prepend(tmp_path)
    api = await asyncio.to_thread(Generated, tmp_path / "conduit_api", conduit.protocols[0].endpoints[0])

    def call(name, *arguments, **options):
        return api(f"conduit_{name}", *arguments, **options)

    def tour():
        def register(name, status=201):
            user = {"username": name, "email": f"{name}@example.org", "password": "password"}
            return call("users_register_post", "", status, user=user)

        ada, bob = (register(name)["user"]["token"] for name in ("ada", "bob"))
        assert "already in use" in register("ada", 422)["errors"]["body"][0]
        call("users_update_put", ada, user={"bio": "Tea", "password": "a new password"})
        call("users_login_post", "", 401, user={"email": "ada@example.org", "password": "password"})
        call("users_login_post", "", user={"email": "ada@example.org", "password": "a new password"})
        assert call("users_current_get", ada)["user"]["bio"] == "Tea"
        article = {"title": "Tea", "description": "", "body": "Brew", "tagList": ["tea"]}
        at = {"slug": call("articles_create_post", ada, article=article)["article"]["slug"]}
        call("articles_edit_put", bob, 403, **at, article={"body": "Boil"})
        assert call("articles_edit_put", ada, **at, article={"body": "Steep"})["article"]["body"] == "Steep"
        for prefix, verb, count in [("", "post", 1), ("un", "delete", 0)]:
            call(f"users_{prefix}follow_{verb}", bob, username="ada")
            assert call("users_profile_get", bob, username="ada")["profile"]["following"] == count
            assert call("articles_feed_get", bob)["articlesCount"] == count
            assert call(f"articles_{prefix}favorite_{verb}", bob, **at)["article"]["favoritesCount"] == count
            assert len(call("articles_search_get", "", tag="tea", favorited="bob")["articles"]) == count
        comment = call("articles_add_comment_post", bob, **at, comment={"body": "Thanks"})["comment"]
        assert call("articles_comments_get", bob, **at) == {"comments": [comment]}
        call("articles_delete_comment_delete", ada, 404, **at, number=comment["id"])
        call("articles_delete_comment_delete", bob, 204, **at, number=comment["id"])
        assert call("articles_tags_get", "") == {"tags": ["tea"]}
        call("articles_delete_delete", ada, 204, **at)
        call("articles_get_get", "", 404, **at)

    await asyncio.to_thread(tour)
    assert not api.uncalled
