"""A model can have a sentinel as a default, and can extend a SQLModel table. A `Decimal` is accepted for a `float`."""

import asyncio
from decimal import Decimal

import pydantic
import sqlalchemy.orm
import sqlmodel

import rpcfw

UNCHANGED = object()


class Change(pydantic.BaseModel):
    name: str | None = UNCHANGED


class Tables(sqlmodel.SQLModel, registry=sqlalchemy.orm.registry()):
    pass


class Team(Tables, table=True):
    name: str = sqlmodel.Field(primary_key=True)


class RankedTeam(Team, table=False):
    model_config = {"table": False}
    rank: int


@rpcfw.service
class Teams:
    async def rename(self, change: Change) -> RankedTeam:
        return {"name": "red" if change.name is UNCHANGED else change.name, "rank": 1}

    async def averages(self) -> list[float]:
        return [Decimal("1.5")]


async def main() -> None:
    async with rpcfw.serve(Teams()) as server, rpcfw.connect(server.endpoint) as client:
        teams = client.stub(Teams)
        assert (await teams.rename(Change())).model_dump() == {"name": "red", "rank": 1}
        assert (await teams.rename(Change(name="blue"))).model_dump() == {"name": "blue", "rank": 1}
        assert await teams.averages() == [1.5]


if __name__ == "__main__":
    asyncio.run(main())
