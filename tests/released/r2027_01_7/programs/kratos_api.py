"""The release's generated error functions work over gRPC, and Kratos' HTTP clients get their formats.

`rpcfw gen --from-proto kratos_protos/users.proto -I kratos_protos -o users_api` wrote the module.
"""

import asyncio

import httpx
from users_api import users

import rpcfw
from rpcfw.grpc import Grpc, error_info_of
from rpcfw.http import Http, kratos_errors


class Users(users.Users):
    async def get(self, request: users.UserId) -> users.User:
        if request.id != 1:
            raise users.error_user_not_found("no such user", {"id": str(request.id)})
        return users.User(display_name="Ada")


async def main() -> None:
    async with (
        rpcfw.serve(Users(), protocols=[Grpc(), Http(proto_json=True, errors=kratos_errors)]) as server,
        rpcfw.connect(f"grpc://127.0.0.1:{server.endpoint.port}") as client,
        httpx.AsyncClient(
            base_url=f"http://127.0.0.1:{server.endpoint.port}", timeout=60, trust_env=False, verify=False
        ) as http,
    ):
        try:
            await client.stub(users.Users).get(users.UserId(id=7))
        except rpcfw.RpcError as error:
            assert (error.code, error_info_of(error).metadata["id"]) == (rpcfw.Code.NOT_FOUND, "7")
            assert users.is_user_not_found(error)
            assert not users.is_invalid_name(error)
        else:
            raise AssertionError("get did not raise")
        assert users.error_invalid_name().code is rpcfw.Code.INVALID_ARGUMENT

        missing = await http.get("/v1/users/7")
        body = {"code": 404, "reason": "USER_NOT_FOUND", "message": "no such user", "metadata": {"id": "7"}}
        assert (missing.status_code, missing.json()) == (404, body)
        found = await http.get("/v1/users/1", headers={"accept": "application/protojson"})
        assert (found.headers["content-type"], found.json()) == ("application/protojson", {"displayName": "Ada"})


if __name__ == "__main__":
    asyncio.run(main())
