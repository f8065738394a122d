"""Swagger UI's Authorize button logs in with the declared OAuth2 flows, in Chromium."""

import pytest

import rpcfw
from rpcfw import http
from rpcfw.auth import Login, StaticTokens, public
from tests.cli.console.browser import opened_page

pytestmark = [pytest.mark.integration, pytest.mark.one_loop]


@rpcfw.service
class Provider:
    @http.get("/authorize", status=302)
    async def authorize(self, redirect_uri: str, state: str, code_challenge: str) -> None:
        query = f"code=one-time&state={state}"
        http.set_response(headers={"location": f"{redirect_uri}?{query}"})

    @http.post("/token", form=True)
    async def token(self, password: str = "", code: str = "") -> dict[str, str]:
        is_valid = password == "lovelace" or code == "one-time"
        return {"access_token": "secret" if is_valid else "wrong", "token_type": "bearer"}


@rpcfw.service
class Users:
    @http.get("/me")
    async def me(self) -> str:
        return f"signed in as {rpcfw.current_call().principal.name}"


async def click(page, selector):
    await page.until(f"$({selector!r}) !== null")
    await page.send("Runtime.evaluate", expression=f"$({selector!r}).click()", userGesture=True)


@pytest.mark.parametrize("flow", ["password", "authorizationCode"])
async def test_authorize_obtains_a_token_from_another_origin(flow, tmp_path):
    provider = http.Http(cors_origins=["http://127.0.0.1:*"])
    async with rpcfw.serve(Provider(), protocols=[provider]):
        urls = {"tokenUrl": f"{provider.endpoints[0]}/token"}
        if flow == "authorizationCode":
            urls["authorizationUrl"] = f"{provider.endpoints[0]}/authorize"
        schemes = {"OAuth2": {"type": "oauth2", "flows": {flow: urls}}}
        api = http.Http(rest_only=True, openapi_url="/api/openapi.json", security_schemes=schemes)
        login = Login(StaticTokens({"secret": rpcfw.Principal("ada")}), rules={rpcfw.Reflection: public})
        async with rpcfw.serve(Users(), middleware=[login], protocols=[api]), opened_page(tmp_path) as page:
            await page.open(f"{api.endpoints[0]}/docs")
            await click(page, ".auth-wrapper .authorize")
            if flow == "password":
                await page.type("#oauth_username", "ada")
                await page.type("#oauth_password", "lovelace")
            await click(page, ".auth-btn-wrapper .authorize")
            await page.shows("Authorized", ".modal-ux")
            for button in (".btn-done", ".opblock-summary-control", ".try-out__btn", ".execute"):
                await click(page, button)
            await page.shows("signed in as ada")
            assert not page.errors
