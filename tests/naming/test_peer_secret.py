"""`rpcfw registry --peers --peer-secret-file` rejects Raft calls from peers without the secret."""

import pytest

import rpcfw
from rpcfw._cli.output import CommandError
from rpcfw._cli.replication import read_secret
from rpcfw._cli.serve import registry
from rpcfw.naming import NameService, RegistryLimits
from rpcfw.raft import Peer
from rpcfw.raft.core import Heartbeat

PEER = "tcp://registry.invalid:7400"  # only a name: a single member opens no connections


async def test_the_secret_restricts_peers_but_not_clients(tmp_path):
    (tmp_path / "secret").write_text("shared\n")
    options = registry.PeerOptions(PEER, str(tmp_path / "data"), PEER, str(tmp_path / "secret"))
    async with (
        registry._replicated(["tcp://127.0.0.1:0"], 10.0, RegistryLimits(), [PEER], options) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        assert await client.stub(NameService).services() == []
        with pytest.raises(rpcfw.RpcError, match=r"UNAUTHENTICATED.*does not have the same secret"):
            await client.stub(Peer).heartbeat(Heartbeat(9, PEER, 0, 1))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le"])
def test_the_secret_does_not_depend_on_the_encoding_of_its_file(tmp_path, encoding):
    (tmp_path / "secret").write_bytes(" shäred\r\nsecret\r\n".encode(encoding))
    assert read_secret(tmp_path / "secret") == "shäred\nsecret"


def test_an_unusable_secret_file_is_a_usage_error(tmp_path):
    (tmp_path / "empty").write_text("\n")
    (tmp_path / "random").write_bytes(bytes(range(128, 160)))
    reasons = {
        "empty": "the file is empty",
        "missing": "No such file",
        "random": "random: line 1: not UTF-8; save it as UTF-8$",
    }
    for name, why in reasons.items():
        with pytest.raises(CommandError, match=why):
            read_secret(str(tmp_path / name))
    with pytest.raises(CommandError, match="--peer-secret-file requires --peers"):
        registry.run([], 10.0, registry.PeerOptions(peer_secret_file="secret"))
