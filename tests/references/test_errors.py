"""Invalid declarations, objects that cannot be passed, the reference limit, and access control."""

import dataclasses
import sys
import types
from typing import Protocol

import pytest
import trustme

import rpcfw
from rpcfw import Code, InterfaceError, Ref, RpcError
from rpcfw._server.references.proxies import Handle, handle_of, proxy_class
from rpcfw.auth import BearerToken, ClientCertificates, Login, Principal, StaticTokens, requires
from tests.references.files import File, Files, Folder, LocalFile, closed_once, connected, stream_of


async def failure(call):
    with pytest.raises(RpcError) as caught:
        await call
    return caught.value


async def collect(stream):
    return [item async for item in stream]


SENDERS = {
    "argument": lambda stub, file: stub.keep(file),
    "model": lambda stub, file: stub.keep_folder(Folder(files={"a": file})),
    "stream": lambda stub, file: stub.keep_stream(stream_of([file])),
}
OPENERS = {
    "result": lambda stub: stub.open_list(3),
    "model": lambda stub: stub.open_folder(3),
    "stream": lambda stub: collect(stub.open_stream(3)),
}


@pytest.mark.parametrize("how", SENDERS)
async def test_an_argument_that_lacks_a_method_names_it(how):
    async with connected() as (_, stub, _):
        error = await failure(SENDERS[how](stub, object()))
    assert error.code is Code.INVALID_ARGUMENT
    assert "read" in error.message


@pytest.mark.parametrize("how", OPENERS)
async def test_a_result_that_lacks_a_method_names_it(how):
    async with connected(Files(make=lambda name: object())) as (_, stub, _):
        error = await failure(OPENERS[how](stub))
    assert error.code is Code.INTERNAL
    assert "read" in error.message


@pytest.mark.parametrize("how", SENDERS)
async def test_passing_a_released_proxy_raises_reference_lost(how):
    async with connected() as (_, stub, _):
        rpcfw.release(file := await stub.open())
        with pytest.raises(rpcfw.ReferenceLost, match="has been released"):
            await SENDERS[how](stub, file)


async def test_an_error_in_another_field_names_that_field_and_releases_the_reference():
    async with connected() as (_, stub, _):
        error = await failure(stub.keep(local := LocalFile(), note=2**70))
        assert "note: 1180591620717411303424 is out of range" in error.message
        await closed_once(local)


def limited(side):
    if side == "server":
        return connected(limits=rpcfw.Limits(max_references=2))
    return connected(client={"options": rpcfw.ConnectionOptions(max_references=2)})


@pytest.mark.parametrize("side", ["server", "client"])
@pytest.mark.parametrize("how", OPENERS)
async def test_too_many_references_in_results_exhaust_the_limit(side, how):
    async with limited(side) as (files, stub, _):
        error = await failure(OPENERS[how](stub))
        assert (error.code, error.executed) == (Code.RESOURCE_EXHAUSTED, True)
        assert "max_references" in error.message
    await closed_once(*files.opened)


@pytest.mark.parametrize("side", ["server", "client"])
@pytest.mark.parametrize("how", SENDERS)
async def test_too_many_references_in_arguments_exhaust_the_limit(side, how):
    async with limited(side) as (files, stub, _):
        await stub.keep_stream(stream_of([first := LocalFile(), LocalFile()]))
        error = await failure(SENDERS[how](stub, LocalFile()))
        assert error.code is Code.RESOURCE_EXHAUSTED
        assert "max_references" in error.message
        files.kept.clear()
        await closed_once(first)
        await SENDERS[how](stub, LocalFile())


@pytest.mark.parametrize("method", ["open_list", "open_folder"])
async def test_objects_beyond_the_limit_are_cleaned_up(method):
    async with limited("server") as (files, stub, _):
        assert (await failure(getattr(stub, method)(6))).code is Code.RESOURCE_EXHAUSTED
        await closed_once(*files.opened)


async def test_a_repeated_object_beyond_the_limit_is_cleaned_up_once():
    local = LocalFile()
    async with limited("client") as (_, stub, _):
        await stub.keep_stream(stream_of([LocalFile(), LocalFile()]))
        await failure(stub.keep_folder(Folder(files={"a": local, "b": local})))
        await closed_once(local)


async def test_a_proxy_cannot_be_pickled():
    async with connected() as (_, stub, _):
        with pytest.raises(TypeError, match="only works in the process that received it"):
            (await stub.open()).__reduce_ex__(5)


# Declarations


@pytest.mark.parametrize("mode", ["validation", "serialization"])
def test_json_schema_describes_a_reference_as_a_string(mode):
    assert (
        Folder.model_json_schema(mode=mode)["properties"]["files"]["additionalProperties"]["type"] == "string"
    )


class Plain:
    pass


@pytest.mark.parametrize(
    ("annotation", "words"),
    [
        (lambda: Ref[Plain], "requires a service"),
        (lambda: Ref["Plain"], "requires a service"),
        (lambda: Ref["Missing"], "does not define Missing"),  # the error under test
        (lambda: Ref[list[File]], "expected one @rpcfw.service class"),
        (lambda: Ref[File] | int, "only form a union with None"),
        (lambda: dict[Ref[File], int], "cannot be used as a dict key"),
        (lambda: Ref, "Ref"),
    ],
)
def test_an_invalid_annotation_is_rejected_before_the_server_starts(annotation, words):
    def serve():
        class Service:
            async def get(self) -> annotation(): ...

        rpcfw.serve(rpcfw.service(Service)())

    with pytest.raises(InterfaceError, match=words):
        serve()


def test_a_declared_error_cannot_contain_a_reference():
    @dataclasses.dataclass
    class Busy(Exception):
        file: Ref[File]

    @rpcfw.service
    class Service:
        @rpcfw.method(raises=[Busy])
        async def get(self) -> None: ...

    with pytest.raises(InterfaceError, match="declared error cannot contain a reference"):
        rpcfw.serve(Service())


@pytest.mark.parametrize("header", ["", "from __future__ import annotations"])
async def test_an_interface_can_refer_to_itself_by_name(header, monkeypatch):
    module = types.ModuleType("chain")
    monkeypatch.setitem(sys.modules, "chain", module)
    source = f"""{header}
import rpcfw
@rpcfw.service
class Link:
    async def next(self) -> rpcfw.Ref["Link"] | None:
        return Link()
    async def value(self) -> int:
        return 7
"""
    exec(compile(source, "chain", "exec"), vars(module))
    async with rpcfw.serve(module.Link()) as server, rpcfw.connect(server.endpoint) as client:
        link = await (await client.stub(module.Link).next()).next()
        assert await link.value() == 7


# Access control


@rpcfw.service
class Safe(Protocol):
    @requires("admin")
    async def read(self) -> str: ...


class GuardedFile(LocalFile):
    @requires("admin")
    async def read(self):
        return "secret"


@rpcfw.service
class Bank(Files):
    async def safe(self) -> Ref[Safe]:
        return LocalFile("secret")

    async def guarded(self) -> Ref[File]:
        return GuardedFile()


LOGIN = Login(StaticTokens({"user": Principal("bob"), "admin": Principal("ada", {"admin"})}))


def altered(proxy, *, number=None, kind=None):
    """Return a proxy on the same connection with another ID or tunnel."""
    handle = handle_of(proxy)
    return proxy_class(File)(Handle(handle.holder, number or handle.number, kind or handle.kind, 1))


@pytest.mark.parametrize("method", ["safe", "guarded"])
async def test_rules_on_the_interface_and_on_the_implementation_apply(method):
    async with rpcfw.serve(Bank(), middleware=[LOGIN]) as server:
        async with rpcfw.connect(server.endpoint, middleware=[BearerToken("admin")]) as client:
            assert await (await getattr(client.stub(Bank), method)()).read() == "secret"
        async with rpcfw.connect(server.endpoint, middleware=[BearerToken("user")]) as client:
            assert await (await client.stub(Bank).open()).read() == "a"
            proxy = await getattr(client.stub(Bank), method)()
            assert (await failure(proxy.read())).code is Code.PERMISSION_DENIED


async def test_an_object_with_rules_is_not_passed_without_login():
    async with connected(Files(make=GuardedFile)) as (_, stub, _):
        assert "Login" in (await failure(stub.open())).message
        assert "Login" in (await failure(stub.keep(GuardedFile()))).message


async def test_an_id_cannot_be_used_through_a_tunnel_with_fewer_rules():
    async with (
        rpcfw.serve(Bank(), middleware=[LOGIN]) as server,
        rpcfw.connect(server.endpoint, middleware=[BearerToken("user")]) as client,
    ):
        unguarded, guarded = await client.stub(Bank).open(), await client.stub(Bank).guarded()
        error = await failure(altered(guarded, kind=handle_of(unguarded).kind).read())
        assert error.code is Code.NOT_FOUND


@pytest.mark.parametrize("is_foreign", [False, True])
async def test_an_unknown_id_or_the_id_of_another_connection_is_rejected(is_foreign):
    async with connected() as (files, stub, server), rpcfw.connect(server.endpoint) as other:
        theirs, mine = await other.stub(Files).open(), await stub.open()
        forged = altered(mine, number=handle_of(theirs).number if is_foreign else 7)
        assert (await failure(forged.read())).code is Code.NOT_FOUND
        assert "no such reference" in (await failure(stub.keep(forged))).message
        handle = handle_of(forged)
        handle.holder._release_soon([handle.number])
        assert [await mine.read(), await mine.read(), await theirs.read()] == ["a"] * 3
        assert files.opened[0].log == []


async def test_calls_on_references_carry_the_client_certificate(tmp_path):
    authority = trustme.CA()
    authority.cert_pem.write_to_path(ca := tmp_path / "ca.pem")
    for name in ("127.0.0.1", "admin.shop", "guest.shop"):
        authority.issue_cert(name).private_key_and_cert_chain_pem.write_to_path(tmp_path / name)
    listen = f"tls://127.0.0.1:0?cert={tmp_path}/127.0.0.1&ca={ca}&verify_client=1"
    login = Login(ClientCertificates({"admin.shop": ["admin"]}))
    async with (
        rpcfw.serve(Bank(), listen=listen, middleware=[login]) as server,
        rpcfw.connect(f"{server.endpoint}?ca={ca}&cert={tmp_path}/admin.shop") as admin,
        rpcfw.connect(f"{server.endpoint}?ca={ca}&cert={tmp_path}/guest.shop") as guest,
    ):
        assert await (await admin.stub(Bank).safe()).read() == "secret"
        assert (await failure((await guest.stub(Bank).safe()).read())).code is Code.PERMISSION_DENIED
