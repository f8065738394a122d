"""JSON Web Tokens: which are taken, which are refused, and keys that change."""

import asyncio
import base64
import hashlib
import hmac
import json
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import jwt
import pytest
import trustme
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

import rpcfw
from rpcfw.auth import JwtTokens, Login
from tests.auth.shop import served
from tests.support.virtual_time import virtual_time

OURS, OTHER = ec.generate_private_key(ec.SECP256R1()), ec.generate_private_key(ec.SECP256R1())
SECRET = "a secret that is known to both sides, of 32 bytes or more"
RULES: dict[str, Any] = {"issuer": "https://login.shop", "audience": "orders"}


def pem(key: Any) -> str:
    return str(key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode())


def jwk(key: Any, name: str) -> dict[str, Any]:
    return {**jwt.get_algorithm_by_name("ES256").to_jwk(key.public_key(), as_dict=True), "kid": name}


def claims(**changes: Any) -> dict[str, Any]:
    made = {
        "sub": "ada",
        "roles": ["admin"],
        "iss": "https://login.shop",
        "aud": "orders",
        "exp": time.time() + 600,
        **changes,
    }
    return {name: value for name, value in made.items() if value is not None}


def signed(key: Any = OURS, algorithm: str = "ES256", name: str | None = None, **changes: Any) -> str:
    headers = None if name is None else {"kid": name}
    return jwt.encode(claims(**changes), key, algorithm, headers)


def forged(header: dict[str, Any], key: bytes | None) -> str:
    """A token made by hand, as PyJWT would refuse to: without a signature, or with one under any bytes."""
    parts = [base64.urlsafe_b64encode(json.dumps(part).encode()).rstrip(b"=") for part in (header, claims())]
    signature = b"" if key is None else hmac.digest(key, b".".join(parts), hashlib.sha256)
    return b".".join([*parts, base64.urlsafe_b64encode(signature).rstrip(b"=")]).decode()


def checked(tokens: JwtTokens, token: str) -> Any:
    """Return the token's user, the reason for its rejection, or an awaitable."""
    method = rpcfw.spec_of(_Service).methods["run"]
    call = rpcfw.Call(method, ()).with_metadata({"authorization": f"Bearer {token}"})
    return tokens(call)


@rpcfw.service
class _Service:
    async def run(self) -> None: ...


async def reason(tokens: JwtTokens, token: str) -> str:
    with pytest.raises(rpcfw.RpcError) as caught:
        found = checked(tokens, token)
        if found is not None:
            await found
    assert caught.value.code is rpcfw.Code.UNAUTHENTICATED
    assert token not in str(caught.value)
    return caught.value.message


async def test_a_token_logs_in_with_its_name_roles_and_claims():
    tokens = JwtTokens(pem(OURS), algorithms=["ES256"], **RULES)
    async with served(Login(tokens), signed()) as ada:
        assert (await ada.refund(), await ada.get()) == ("ada", "ada")
    principal = checked(tokens, signed(name="new", sub="bob", team="blue"))
    assert (principal.name, principal.claims["team"]) == ("bob", "blue")


WRONG = {
    "expired": (lambda: signed(exp=time.time() - 11), "has expired"),
    "never expires": (lambda: signed(exp=None), "missing the 'exp' claim"),
    "not yet valid": (lambda: signed(nbf=time.time() + 60), "not valid yet"),
    "endless": (lambda: signed(exp=1e999), "claims must be numbers"),
    "wrong key": (lambda: signed(OTHER), "not signed with a key"),
    "wrong audience": (lambda: signed(aud="billing"), "for another service"),
    "no audience": (lambda: signed(aud=None), "missing the 'aud' claim"),
    "wrong issuer": (lambda: signed(iss="https://evil.shop"), "does not trust"),
    "nobody": (lambda: signed(sub=None), "does not identify a caller"),
    "alg none": (lambda: forged({"alg": "none"}, None), "not signed with a key"),
    "signed with the public key as a secret": (
        lambda: forged({"alg": "HS256"}, pem(OURS).encode()),
        "not signed with a key",
    ),
    "another algorithm than the pinned one": (lambda: signed(ED, "EdDSA"), "not signed with a key"),
    "no token at all": (lambda: "a.b.c", "not a valid JSON Web Token"),
}
ED = ed25519.Ed25519PrivateKey.generate()


@pytest.mark.parametrize("case", WRONG)
async def test_an_invalid_token_is_rejected(case: str):
    make, told = WRONG[case]
    tokens = JwtTokens(pem(OURS), algorithms=["ES256"], **RULES)
    assert told in await reason(tokens, make())


def encoded(*parts: bytes) -> str:
    return ".".join(base64.urlsafe_b64encode(part).decode().rstrip("=") for part in parts)


async def test_a_malformed_token_is_rejected():
    tokens = JwtTokens(SECRET, algorithms=["HS256"], **RULES)
    headers = [
        b"[]",
        b"{}",
        b'{"alg":["HS256"]}',
        b'{"alg":"HS256","kid":7}',
        b'{"alg":"HS256","crit":["x"]}',
        b"[" * 9000,
    ]
    for token in ["..", "a.b.c", "\x00.\x00.\x00", *(encoded(header, b"{}", b"{}") for header in headers)]:
        await reason(tokens, token)


async def test_one_key_checks_tokens_of_each_allowed_algorithm():
    secret = SECRET * 2  # HS512 needs 64 bytes
    tokens = JwtTokens(secret, algorithms=["HS256", "HS512"], **RULES)
    assert checked(tokens, signed(secret, "HS256")).name == "ada"
    assert checked(tokens, signed(secret, "HS512")).name == "ada"
    assert "not signed with a key" in await reason(tokens, signed(secret, "HS384"))


async def test_a_secret_checks_tokens_but_never_beside_public_keys():
    tokens = JwtTokens(SECRET, algorithms=["HS256"], **RULES)
    assert checked(tokens, signed(SECRET, "HS256")).name == "ada"
    assert "not signed with a key" in await reason(tokens, signed(SECRET + "!", "HS256"))
    with pytest.raises(ValueError, match="a public key to be used as a secret"):
        JwtTokens(pem(OURS), algorithms=["ES256", "HS256"], **RULES)


@pytest.mark.parametrize("algorithms", [["none"], [], ["ES256", "none"]])
def test_an_algorithm_that_checks_nothing_cannot_be_chosen(algorithms: list[str]):
    with pytest.raises(ValueError, match=r"must be either all asymmetric .* or all symmetric"):
        JwtTokens(pem(OURS), algorithms=algorithms, **RULES)


@pytest.mark.parametrize(
    ("keys", "algorithm"), [("short", "HS256"), ("jwks.json", "ES256"), (pem(OURS), "HS256")]
)
def test_a_key_that_fits_no_algorithm_is_rejected_without_being_shown(keys: str, algorithm: str):
    with pytest.raises(ValueError, match=r"no usable key for|is \d+ bytes long") as caught:
        JwtTokens(keys, algorithms=[algorithm], **RULES)
    assert keys not in str(caught.value)


async def test_keys_in_a_file_are_rotated_by_their_ids(tmp_path: Path):
    path = tmp_path / "jwks.json"
    path.write_text(json.dumps({"keys": [jwk(OURS, "1")]}))
    tokens = JwtTokens(path, algorithms=["ES256"], **RULES)
    old, new = signed(name="1"), signed(OTHER, name="2")
    assert checked(tokens, old).name == "ada"
    assert "not signed with a key" in await reason(tokens, new)
    path.write_text(json.dumps({"keys": [jwk(OTHER, "2")]}))
    assert tokens._file is not None
    tokens._file.force_check()
    assert checked(tokens, new).name == "ada"
    assert "not signed with a key" in await reason(tokens, old)  # though it was known


async def test_a_key_function_is_called_at_first_use_and_for_an_unknown_key():
    loop: Any = asyncio.get_running_loop()
    keys, asked = [jwk(OURS, "1")], []

    async def fetch() -> Any:
        asked.append(1)
        return {"keys": list(keys)}

    tokens = JwtTokens(fetch, algorithms=["ES256"], **RULES)
    assert (await checked(tokens, signed(name="1"))).name == "ada"
    assert checked(tokens, signed(name="1", sub="bob")).name == "bob"
    keys.append(jwk(OTHER, "2"))
    new = signed(OTHER, name="2")
    assert "not signed with a key" in await reason(tokens, new)  # it was asked just now
    tokens._fetched_at = tokens._requested_at = loop.time() - 11
    assert (await checked(tokens, new)).name == "ada"
    assert len(asked) == 2


async def test_a_cached_token_expires_on_time():
    loop: Any = asyncio.get_running_loop()
    tokens = JwtTokens(pem(OURS), algorithms=["ES256"], **RULES)
    token = signed()
    assert checked(tokens, token).name == "ada"
    loop.wall_clock = lambda: time.time() + 611
    assert "has expired" in await reason(tokens, token)


@pytest.mark.parametrize(
    ("claim", "given"),
    [
        ("scope", {"scope": "read write"}),
        ("scp", {"scp": "read write"}),
        (
            "access.shop.example.com.roles",
            {"access": {"shop": {}, "shop.example.com": {"roles": ["read", "write"]}}},
        ),
        (lambda claims: claims["rights"].split(","), {"rights": "read,write"}),
        ("realm.roles", {"realm": {"roles": ["read", "write"]}}),
        ("https://shop/roles", {"https://shop/roles": ["read", "write", 7]}),
    ],
)
async def test_roles_are_found_where_the_issuer_has_them(claim: Any, given: dict[str, Any]):
    tokens = JwtTokens(pem(OURS), algorithms=["ES256"], roles=claim, **RULES)
    assert checked(tokens, signed(**given)).roles == {"read", "write"}


async def admitted(login: Login, token: str) -> rpcfw.Principal:
    call = rpcfw.Call(rpcfw.spec_of(_Service).methods["run"], ())
    return await login.admit(call.with_metadata({"authorization": f"Bearer {token}"}))


async def test_a_single_role_is_not_split_at_spaces():
    tokens = JwtTokens(pem(OURS), algorithms=["ES256"], **RULES)
    assert checked(tokens, signed(roles="Helpdesk Admin")).roles == {"Helpdesk Admin"}


async def test_a_numeric_user_id_becomes_the_name():
    tokens = JwtTokens(pem(OURS), algorithms=["ES256"], **RULES)
    assert checked(tokens, signed(sub=0, jti=7)).name == "0"
    assert "does not identify a caller" in await reason(tokens, signed(sub=True))
    nested = JwtTokens(pem(OURS), algorithms=["ES256"], name="user.id", **RULES)
    assert checked(nested, signed(user={"id": 42})).name == "42"


async def test_further_claims_are_required():
    required = {"token_use": "access", "client_id": ["web", "app"], "scope": "read"}
    tokens = JwtTokens(pem(OURS), algorithms=["ES256"], claims=required, **RULES)
    good: dict[str, Any] = {"token_use": "access", "client_id": "app", "scope": "read write"}
    assert checked(tokens, signed(**good)).name == "ada"
    assert "'token_use' claim has a value" in await reason(tokens, signed(**good | {"token_use": "acc"}))
    assert "missing the 'client_id' claim" in await reason(tokens, signed(**good | {"client_id": None}))
    with pytest.raises(TypeError, match=r"claims\['client_id'\] must be a string, .* got None"):
        JwtTokens(pem(OURS), algorithms=["ES256"], claims={"client_id": None}, **RULES)


@pytest.mark.parametrize("idle_s", [11, 3600])
@pytest.mark.parametrize("has_ids", [True, False])
@virtual_time
async def test_all_calls_with_a_rotated_key_wait_for_one_fetch(idle_s: float, has_ids: bool):
    published = iter(
        [{"keys": [jwk(OURS, "1")]}, {"keys": [jwk(OTHER, "2")]}] if has_ids else [pem(OURS), pem(OTHER)]
    )

    async def fetch() -> Any:
        await asyncio.sleep(1)
        return next(published)

    login = Login(JwtTokens(fetch, algorithms=["ES256"], **RULES))
    await admitted(login, signed(name="1"))
    await asyncio.sleep(idle_s)
    token = signed(OTHER, name="2")
    assert all(await asyncio.gather(*(admitted(login, token) for _ in range(50))))


@virtual_time
async def test_fetched_keys_that_cannot_be_used_are_explained(caplog: pytest.LogCaptureFixture):
    async def fetch() -> Any:
        return {"keys": []}

    with pytest.raises(rpcfw.RpcError, match="no usable key for ES256"):
        await admitted(Login(JwtTokens(fetch, algorithms=["ES256"], **RULES)), signed())
    assert "no usable key for ES256" in caplog.text


async def test_unusable_keys_of_a_set_are_ignored(caplog: pytest.LogCaptureFixture):
    short = rsa.generate_private_key(65537, 1024).public_key()
    unusable = [
        {**jwt.get_algorithm_by_name("RS256").to_jwk(short, as_dict=True), "kid": "short"},
        {"kty": "AKP", "kid": "post-quantum"},
        {"kty": "EC", "crv": "P-256", "x": 7, "y": None},
        {"kty": "RSA", "x5c": []},
        "no key",
    ]
    without_id = {name: value for name, value in jwk(OURS, "").items() if name != "kid"}
    tokens = JwtTokens({"keys": [*unusable, without_id]}, algorithms=["RS256", "ES256"], **RULES)
    assert checked(tokens, signed(name="1")).name == "ada"
    assert "too short: key 'short'" in caplog.text
    with pytest.raises(ValueError, match=r"key 'short': .* 1024 bits"):
        JwtTokens({"keys": unusable}, algorithms=["RS256"], **RULES)


async def test_a_token_is_accepted_by_any_of_several_verifiers():
    async def unreachable() -> Any:
        raise AssertionError("keys are not fetched for the token of another issuer")

    trusted: dict[str, Any] = {"audience": "orders", "roles": "roles"}
    login = Login(
        JwtTokens(unreachable, algorithms=["ES256"], issuer="https://down.shop", **trusted),
        JwtTokens(pem(OURS), algorithms=["ES256"], issuer="https://login.shop", **trusted),
        lambda call: rpcfw.Principal("guest"),
        JwtTokens(SECRET, algorithms=["HS256"], issuer="https://login.shop", **trusted),
        JwtTokens(pem(OTHER), algorithms=["ES256"], issuer="https://staff.shop", **trusted),
    )
    for token in (signed(), signed(SECRET, "HS256"), signed(OTHER, iss="https://staff.shop")) * 2:
        assert (await admitted(login, token)).name == "ada"
    assert (await admitted(login, "opaque")).name == "guest"
    for token, message in [
        (signed(iss="https://staff.shop"), "not signed with a key"),
        (signed(iss="https://evil.shop"), "does not trust"),
        (signed(SECRET, "HS256", exp=1), "has expired"),
    ]:
        with pytest.raises(rpcfw.RpcError, match=message):
            await admitted(login, token)


async def test_keys_are_read_from_certificates_but_not_from_their_authorities():
    authority = trustme.CA()
    leaf = authority.issue_cert("login.shop")
    certificate = leaf.cert_chain_pems[0].bytes().decode()
    der = x509.load_pem_x509_certificate(certificate.encode()).public_bytes(Encoding.DER)
    chain = certificate + authority.cert_pem.bytes().decode()
    x5c = {"keys": [{"kty": "EC", "kid": "1", "x5c": [base64.b64encode(der).decode()]}]}
    for keys in (certificate, der, chain, {"1": chain}, x5c):
        tokens = JwtTokens(keys, algorithms=["ES256"], **RULES)
        assert checked(tokens, signed(leaf.private_key_pem.bytes(), name="1")).name == "ada"
        assert "not signed" in await reason(tokens, signed(authority.private_key_pem.bytes(), name="1"))
        with pytest.raises(ValueError, match="no usable key for HS256"):
            JwtTokens(keys, algorithms=["HS256"], **RULES)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be"])
async def test_key_files_are_read_in_any_unicode_encoding(tmp_path: Path, encoding: str):
    path = tmp_path / "key"
    for text, key, algorithm in [
        (pem(OURS), OURS, "ES256"),
        (json.dumps({"keys": [jwk(OURS, "1")]}), OURS, "ES256"),
        (SECRET, SECRET, "HS256"),
    ]:
        path.write_text(f"{text} \n\n", encoding, newline="\r\n")
        assert checked(JwtTokens(path, algorithms=[algorithm], **RULES), signed(key, algorithm)).name == "ada"


@pytest.mark.parametrize("algorithm", ["ES256", "HS256"])
def test_a_key_file_in_a_legacy_encoding_is_rejected(tmp_path: Path, algorithm: str):
    for text in (f"# Müller\n{pem(OURS)}", json.dumps({"keys": [jwk(OURS, "ü")]}, ensure_ascii=False)):
        (tmp_path / "key").write_text(text, "latin-1")
        with pytest.raises(ValueError, match=r"key: line 1: not UTF-8; save it as UTF-8$"):
            JwtTokens(tmp_path / "key", algorithms=[algorithm], **RULES)


@pytest.mark.parametrize(
    "secret",
    [bytes(range(128, 160)), b"{" + bytes(range(128, 160)), b"\xff\xfe" + b"ab" * 15, b"a\r\n" * 20 + b" "],
)
async def test_a_binary_secret_file_is_used_as_it_is(tmp_path: Path, secret: bytes):
    (tmp_path / "key").write_bytes(secret)
    tokens = JwtTokens(tmp_path / "key", algorithms=["HS256"], **RULES)
    assert checked(tokens, signed(secret, "HS256")).name == "ada"


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("\n", "the file is empty"),
        ('// our keys\n{"keys": [{"kty": "oct", "k": "c2VjcmV0"}]}', "line 1: .*remove the comment"),
        ('{"keys": [{"kty": "oct"}]}', "malformed or uses another algorithm"),
    ],
)
def test_an_unusable_key_file_is_rejected_with_the_cause(tmp_path: Path, text: str, cause: str):
    (tmp_path / "key").write_text(text)
    with pytest.raises(ValueError, match=cause):
        JwtTokens(tmp_path / "key", algorithms=["HS256"], **RULES)


@pytest.mark.slow
def test_only_an_explicit_import_of_jwt_tokens_requires_pyjwt() -> None:
    script = (
        "import sys; sys.modules['jwt'] = None; from rpcfw.auth import *; "
        "print(Login.__name__); from rpcfw.auth import JwtTokens"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=False)
    assert done.stdout == "Login\n"
    assert "pip install 'rpcfw[jwt]'" in done.stderr
