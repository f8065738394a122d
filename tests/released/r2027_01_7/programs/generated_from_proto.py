"""The interface that the release generated from `shop.proto` calls the Python service that the file describes."""

import asyncio
import importlib.util
import pathlib
import sys

from shop_api import shop

import rpcfw
from rpcfw.grpc import Grpc, details_of


def load_service() -> object:
    spec = importlib.util.spec_from_file_location("catalog", pathlib.Path(__file__).parents[1] / "web" / "catalog.py")
    module = sys.modules["catalog"] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module.Catalog()


async def main() -> None:
    async with (
        rpcfw.serve(load_service(), protocols=[Grpc()]) as server,
        rpcfw.connect(f"grpc://127.0.0.1:{server.endpoint.port}") as client,
    ):
        catalog = client.stub(shop.Catalog)
        line = await catalog.line(shop.LineRequest(sku="tea", color=shop.Color.COLOR_GREEN))
        assert line == shop.Line(sku="tea", price="3.25", amount=1, color=shop.Color.COLOR_GREEN)
        assert [line.amount async for line in catalog.watch(shop.WatchRequest(count=2))] == [0, 1]
        try:
            await catalog.reserve(shop.ReserveRequest(sku="moon"))
        except rpcfw.RpcError as error:
            assert error.code is rpcfw.Code.FAILED_PRECONDITION
            assert "shop.OutOfStock" in [detail.TypeName() for detail in details_of(error)]
        else:
            raise AssertionError("reserve did not raise")


if __name__ == "__main__":
    asyncio.run(main())
