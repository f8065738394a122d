"""Several issuers of JSON Web Tokens: whose roles count, and whose tokens a key verifies."""

import pytest

import rpcfw
from rpcfw.auth import JwtTokens, Login
from tests.auth.shop import served
from tests.auth.test_jwt import OTHER, OURS, checked, jwk, pem, reason, signed

ENTRA = "https://login.microsoftonline.com/{}/v2.0"


def tokens_of(issuer, key=OURS, **options):
    return JwtTokens(pem(key), algorithms=["ES256"], issuer=issuer, audience="orders", **options)


def prefixed(claims):
    return [f"partner:{role}" for role in claims["roles"]]


@pytest.mark.parametrize(
    "verifiers",
    [
        [("staff", {}), ("partners", {})],
        [("staff", {"roles": "realm_access.roles"}), ("partners", {})],
        [("staff", {}), ("partners", {"roles": "roles"})],
        [("staff", {}), ("partners", {"roles": prefixed}), ("guests", {})],
        [(["staff", "partners"], {})],
        [("staff", {}), (None, {})],
        [(None, {}), (None, {})],
    ],
)
def test_issuers_do_not_share_roles_by_default(verifiers):
    with pytest.raises(ValueError, match=r"could grant any role.*roles=lambda.*roles=.roles"):
        Login(*(tokens_of(issuer, **options) for issuer, options in verifiers))


def test_the_advice_for_a_list_of_issuers_fits_one_verifier():
    with pytest.raises(ValueError, match=r"their own JwtTokens.*names of one provider"):
        Login(tokens_of(["https://accounts.google.com", "accounts.google.com"]))


@pytest.mark.parametrize(
    "verifiers",
    [
        [("staff", {}), ("staff", {"key": OTHER})],
        [("staff", {"roles": "realm_access.roles"}), ("partners", {"roles": "roles"})],
        [(["staff", "partners"], {"roles": "roles"})],
        [(["staff", "partners"], {"roles": prefixed})],
        [(None, {})],
    ],
)
async def test_one_issuer_or_a_decision_for_each_is_accepted(verifiers):
    login = Login(*(tokens_of(issuer, **options) for issuer, options in verifiers))
    async with served(login, signed(iss="staff")) as ada:
        assert await ada.get() == "ada"


@pytest.mark.parametrize("roles", [prefixed, lambda claims: []])
async def test_a_function_keeps_the_roles_of_a_partner_apart(roles):
    login = Login(tokens_of("staff"), tokens_of("partners", OTHER, roles=roles))
    async with served(login, signed(iss="staff")) as staff:
        assert await staff.refund() == "ada"
    async with served(login, signed(OTHER, iss="partners")) as partner:
        with pytest.raises(rpcfw.RpcError, match="PERMISSION_DENIED"):
            await partner.refund()


def with_key_for(*issuers):
    keys = [{**jwk(OURS, "one"), "issuer": issuer} for issuer in issuers]
    return JwtTokens({"keys": keys}, algorithms=["ES256"], issuer=None, audience="orders")


@pytest.mark.parametrize(
    ("published_for", "issuer"),
    [
        ([None], "anyone"),
        (["staff"], "staff"),
        (["partners", "staff"], "staff"),
        ([ENTRA.format("{tenantid}")], ENTRA.format("shop")),
        ([ENTRA.format("{tenantid}")], "https://sts.windows.net/shop/"),
        ([ENTRA.format("shop")], "https://sts.windows.net/shop/"),
        (["https://sts.windows.net/{tenantid}/"], "https://sts.windows.net/shop/"),
    ],
)
async def test_a_key_verifies_the_tokens_of_its_issuer(published_for, issuer):
    assert checked(with_key_for(*published_for), signed(iss=issuer, tid="shop")).name == "ada"


@pytest.mark.parametrize(
    ("published_for", "issuer"),
    [
        ("partners", "staff"),
        ("partners", None),
        (ENTRA.format("consumers"), ENTRA.format("shop")),
        (ENTRA.format("consumers"), "https://sts.windows.net/shop/"),
        (ENTRA.format("{tenantid}"), ENTRA.format("another")),
        (ENTRA.format("{tenantid}"), "staff"),
    ],
)
async def test_a_key_verifies_no_token_of_another_issuer(published_for, issuer):
    token = signed(iss=issuer, tid="shop")
    assert "not signed with a key" in await reason(with_key_for(published_for), token)
