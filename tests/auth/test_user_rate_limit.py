"""`RateLimit(per_user=True)` limits each authenticated user, and anonymous callers by address."""

import pytest

import rpcfw
from rpcfw.auth import Login, Principal, public
from rpcfw.middleware import RateLimit, only_for, per_method

LOGIN = Login(lambda call: Principal(call.argument("user")))


@rpcfw.service
@public
class Api:
    async def read(self, user: str) -> None: ...
    async def write(self, user: str) -> None: ...


@pytest.mark.both_loops(uvloop="scenarios")
@pytest.mark.parametrize("key", [None, per_method])
async def test_each_user_has_a_limit(key):
    limit = RateLimit(0.001, per_user=True, key=key, max_keys=3)
    async with (
        rpcfw.serve(Api(), middleware=[LOGIN, limit]) as server,
        rpcfw.connect(server.endpoint) as one,
        rpcfw.connect(server.endpoint) as two,
    ):
        for user in ("ada", "bob", "", "127.0.0.1"):
            await one.stub(Api).read(user)
            if key:
                await one.stub(Api).write(user)
            with pytest.raises(rpcfw.RpcError, match="rate limit"):
                await two.stub(Api).write(user)
    assert limit.keys == 3


def test_the_limit_must_follow_authentication():
    limit = RateLimit(1, per_user=True)
    for middleware in ([limit, LOGIN], [only_for(Api, limit), LOGIN], [only_for(Api, limit, LOGIN)]):
        with pytest.raises(ValueError, match="must come after Login"):
            rpcfw.serve(Api(), middleware=middleware)
    rpcfw.serve(Api(), middleware=[only_for(Api, LOGIN, limit, methods=[name]) for name in ("read", "write")])
