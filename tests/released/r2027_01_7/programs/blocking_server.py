"""A program without asyncio serves a method that returns dicts as its declared rows."""

import dataclasses

import rpcfw
import rpcfw.blocking


@dataclasses.dataclass
class Row:
    sku: str


@rpcfw.service
class Stock:
    def rows(self) -> list[Row]:
        return rpcfw.as_result([{"sku": "tea"}])


def main() -> None:
    with rpcfw.blocking.serve(Stock()) as server, rpcfw.blocking.connect(server.endpoint) as client:
        assert client.stub(Stock).rows() == [Row("tea")]


if __name__ == "__main__":
    main()
