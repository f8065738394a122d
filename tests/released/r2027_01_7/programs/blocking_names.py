"""A program without asyncio binds, lists, looks up, rebinds and unbinds the name of a server."""

import rpcfw
import rpcfw.blocking
import rpcfw.naming


@rpcfw.service("shop.Stock")
class Stock:
    def __init__(self, name: str) -> None:
        self._name = name

    def warehouse(self) -> str:
        return self._name


def warehouse_at(url: str) -> str:
    with rpcfw.blocking.lookup(url, Stock, timeout_s=60) as stock:
        return stock.warehouse()


def main() -> None:
    with (
        rpcfw.blocking.BlockingServer(rpcfw.naming.serve("tcp://127.0.0.1:0")) as registry,
        rpcfw.blocking.serve(Stock("east")) as east,
        rpcfw.blocking.serve(Stock("west")) as west,
    ):
        url = f"rpcfw://127.0.0.1:{registry.endpoint.port}"
        name = f"{url}/stock.main"
        with rpcfw.blocking.bind(name, east):
            names = rpcfw.blocking.names(url)
            assert list(names) == ["stock.main"]
            assert names["stock.main"].endpoint.port == east.endpoint.port
            assert warehouse_at(name) == "east"
        assert rpcfw.blocking.names(url) == {}

        with rpcfw.blocking.bind(name, east), rpcfw.blocking.rebind(name, west):
            assert warehouse_at(name) == "west"
            rpcfw.blocking.unbind(name)
            assert rpcfw.blocking.names(url) == {}


if __name__ == "__main__":
    main()
