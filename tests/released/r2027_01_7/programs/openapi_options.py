"""An API chooses its prefix, operation IDs and tags, and hides a route."""

import rpcfw
from rpcfw import http


@rpcfw.service
@http.prefix("/api/orders", tags=["orders"])
class Orders:
    @http.get("/{number}", operation_id="getOrder", summary="Look up an order")
    async def get(self, number: int) -> str:
        return "tea"

    @http.get("", deprecated=True)
    async def find(self) -> list[str]:
        return []

    @http.post("/reset", include_in_schema=False)
    async def reset(self) -> None:
        pass


def main() -> None:
    api = http.Http(rest_only=True, operation_id=lambda method, route: f"{route.tags[0]}-{method.name}")
    paths = http.openapi(Orders, http=api)["paths"]
    assert sorted(paths) == ["/api/orders", "/api/orders/{number}"]
    get = paths["/api/orders/{number}"]["get"]
    assert (get["operationId"], get["summary"], get["tags"]) == ("getOrder", "Look up an order", ["orders"])
    find = paths["/api/orders"]["get"]
    assert (find["operationId"], find["deprecated"]) == ("orders-find", True)


if __name__ == "__main__":
    main()
