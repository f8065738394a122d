"""An interface with the declarations that schema files record since release 0.6.0."""

import dataclasses
import enum
from decimal import Decimal

import msgspec
import pydantic

import rpcfw
from rpcfw.mcp import tool


class Tier(enum.Enum):
    BASIC = 1
    GOLD = 2


@dataclasses.dataclass
class Address:
    city: str


class Member(pydantic.BaseModel, extra="forbid"):
    name: str
    address: Address
    credit: Decimal = pydantic.Field(max_digits=8)
    tier: Tier = Tier.BASIC

    @pydantic.field_validator("name")
    @classmethod
    def strip_name(cls, name: str) -> str:
        return name.strip()


class Stamps(msgspec.Struct, omit_defaults=True):
    count: int = 1


def is_open() -> bool:
    return True


@rpcfw.service("bakery.Loyalty")
class Loyalty:
    @tool(name="join_club")
    @rpcfw.guard(is_open)
    async def join(self, member: Member) -> Stamps:
        """Add a member."""
        return Stamps()
