"""The addresses under which the members of a replicated registry are stored."""

from rpcfw import Endpoint
from rpcfw.naming import replicated


async def test_a_socket_path_is_stored_percent_encoded_as_in_earlier_releases(tmp_path_factory):
    folder = tmp_path_factory.mktemp("member")
    own = Endpoint.parse(f"unix://{folder}/names@1")
    async with replicated.serve(own, peers=[own], data=folder / "data"):
        pass
    stored = b"".join(path.read_bytes() for path in (folder / "data").iterdir())
    assert b"names%401" in stored
    assert b"names@1" not in stored
