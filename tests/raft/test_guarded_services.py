"""A replicated service that restricts its callers does not leave its backup open to everyone."""

from typing import Protocol

import pytest

import rpcfw
from examples.ports import free_url
from rpcfw import raft
from rpcfw._cli.replication import ReplicationOptions
from rpcfw.auth import Login, StaticTokens, hash_token
from rpcfw.middleware import only_for
from tests.raft.test_raft_command import command
from tests.raft.test_replicated import Seats

KEY = {"x-api-key": "key"}
LOGIN = Login(StaticTokens({hash_token("token"): rpcfw.Principal("ada", {"raft-admin"})}))


def has_key() -> bool:
    return rpcfw.current_call().metadata.get("x-api-key") == "key"


@raft.replicated
@rpcfw.service
@rpcfw.guard(has_key)
class Vault:
    value: str

    async def put(self, value: str) -> None:
        self.value = value


@rpcfw.service
class Notes(Protocol):
    @raft.reads
    async def get(self) -> str: ...


@raft.replicated
class GuardedImplementation(Notes):
    @raft.reads
    @rpcfw.guard(has_key)
    async def get(self) -> str:
        return ""


@rpcfw.service
class GuardedNotes(Protocol):
    @rpcfw.guard(has_key)
    async def clear(self) -> None: ...


@raft.replicated
class GuardedInterface(GuardedNotes):
    async def clear(self) -> None:
        pass


def checked_key() -> None:
    if not has_key():
        raise rpcfw.RpcError(rpcfw.Code.PERMISSION_DENIED, "wrong key")


@raft.replicated
class CheckedByDependency(Notes):
    @raft.reads
    async def get(self, key: None = rpcfw.Depends(checked_key)) -> str:
        return ""


async def backup(client, metadata):
    admin = rpcfw.with_options(client.stub(raft.Admin), metadata=metadata)
    return b"".join([part async for part in admin.backup()])


@pytest.mark.parametrize(
    ("service", "middleware"),
    [
        (Vault, []),
        (GuardedImplementation, []),
        (GuardedInterface, []),
        (CheckedByDependency, []),
        (Seats, [only_for(Seats, LOGIN)]),
    ],
)
def test_a_restricted_service_requires_a_decision_about_its_backup(service, middleware, tmp_path):
    with pytest.raises(ValueError, match=rf"{service.__name__}\.\w+ .*secret=False.*--no-peer-secret"):
        raft.serve(service, free_url(), data=tmp_path / "data", middleware=middleware)
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize("protection", [{"secret": "token"}, {"middleware": [LOGIN]}])
async def test_a_secret_or_a_login_protects_the_backup(protection, tmp_path):
    url, token = free_url(), {"authorization": "Bearer token"}
    async with raft.serve(Vault, url, data=tmp_path, **protection), rpcfw.connect(url) as client:
        await rpcfw.with_options(client.stub(Vault), metadata=KEY | token).put("private")
        with pytest.raises(rpcfw.RpcError, match="UNAUTHENTICATED"):
            await backup(client, KEY)
        assert b"private" in await backup(client, token)


async def test_members_can_be_declared_to_need_no_secret(tmp_path):
    urls = [free_url(), free_url()]
    options = ReplicationOptions(tmp_path / "1", ",".join(urls), no_secret=True)
    async with (
        raft.serve(Vault, urls[0], data=tmp_path / "0", peers=urls, secret=False),
        options.server([Vault()], [urls[1]]),
        rpcfw.connect(*urls) as client,
    ):
        with pytest.raises(rpcfw.RpcError, match="PERMISSION_DENIED"):
            await client.stub(Vault).put("rejected")
        await rpcfw.with_options(client.stub(Vault), metadata=KEY).put("public")
        assert b"public" in await backup(client, {})


@pytest.mark.parametrize(
    ("options", "message"),
    [([], "require --data"), (["--data", "d", "--peer-secret-file", "f"], "cannot be combined")],
)
async def test_no_peer_secret_conflicts_with_other_options(options, message):
    result = await command("run", "seats.py", "--no-peer-secret", *options)
    assert result.exit_code == 2
    assert message in result.output
