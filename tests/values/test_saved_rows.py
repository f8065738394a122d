"""A received SQLModel row has the declared types, and can be saved even if its columns only accept built-in data."""

import datetime
import decimal
import enum
import ipaddress
import json
import pathlib
import uuid

import pydantic
import pytest
import sqlalchemy
from sqlalchemy import JSON
from sqlalchemy.ext.mutable import MutableList
from sqlmodel import AutoString, Field, Session, SQLModel

import rpcfw
from rpcfw._core.codec import plan_of
from rpcfw.grpc import Grpc


class Level(enum.Enum):
    HIGH = 3


class Place(pydantic.BaseModel):
    city: str
    since: datetime.date = datetime.date(2030, 1, 2)


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr


class OnlyCity(sqlalchemy.TypeDecorator):
    impl = JSON
    cache_ok = True

    def process_bind_param(self, value, dialect):
        return value and value.city


class SavedShop(SQLModel, table=True):
    id: int | None = Field(default=None, primary_key=True)
    place: Place | None = Field(default=None, sa_column=sqlalchemy.Column("location", JSON))
    branches: list[Place] = Field(default=[], sa_type=MutableList.as_mutable(JSON))
    prices: dict[str, decimal.Decimal] = Field(default={}, sa_type=JSON)
    tags: set[str] | None = Field(default=None, sa_type=JSON)
    login: Login | None = Field(default=None, sa_type=JSON)
    url: pydantic.HttpUrl | None = Field(default=None, sa_type=AutoString)
    key: uuid.UUID | None = Field(default=None, sa_type=sqlalchemy.Text)
    token: pydantic.SecretStr | None = Field(default=None, sa_type=AutoString)
    host: ipaddress.IPv4Address | None = None
    folder: pathlib.Path | None = None
    rank: Level | None = Field(default=None, sa_type=sqlalchemy.Integer)
    level: Level | None = None
    city: Place | None = Field(default=None, sa_type=OnlyCity)


class SavedLink(SQLModel, table=True):
    url: pydantic.HttpUrl = Field(sa_type=AutoString, primary_key=True)
    visits: int = 0


OSLO = Place(city="Oslo")
OSLO_DATA = {"city": "Oslo", "since": "2030-01-02"}
URL = "https://example.com/a"
COLUMNS = {
    "place": (OSLO, OSLO_DATA),
    "branches": ([OSLO], [OSLO_DATA]),
    "prices": ({"tea": decimal.Decimal("1.50")}, {"tea": "1.50"}),
    "tags": ({"new"}, ["new"]),
    "login": (Login(password="open"), {"password": "open"}),
    "url": (pydantic.HttpUrl(URL), URL),
    "key": (uuid.UUID(int=7), str(uuid.UUID(int=7))),
    "token": (pydantic.SecretStr("open"), "open"),
    "host": (ipaddress.IPv4Address("127.0.0.1"), "127.0.0.1"),
    "folder": (pathlib.Path("shop"), "shop"),
    "rank": (Level.HIGH, 3),
    "level": (Level.HIGH, Level.HIGH),
    "city": (OSLO, "Oslo"),
}
DECLARED = {name: declared for name, (declared, _) in COLUMNS.items()}
STORED = {name: stored for name, (_, stored) in COLUMNS.items()}


@pytest.fixture
def session(request):
    engine = sqlalchemy.create_engine("sqlite://", **getattr(request, "param", {}))
    SQLModel.metadata.create_all(engine, [SavedShop.__table__, SavedLink.__table__])
    with Session(engine) as session:
        yield session
    engine.dispose()


def received(table, **columns):
    return plan_of(table).json_decoder()(json.dumps(columns).encode())


def columns_of(shop):
    return {name: getattr(shop, name) for name in COLUMNS}


async def add(service, scheme, shop):
    async with rpcfw.serve(service(), protocols=[Grpc()]) as server:
        address = str(server.endpoint).partition("://")[2]
        async with rpcfw.connect(f"{scheme}://{address}") as client:
            return await client.stub(service).add(shop)


@pytest.mark.parametrize("scheme", ["tcp", "grpc"])
async def test_a_row_keeps_its_declared_types_and_is_stored_as_data(session, scheme):
    seen = []

    @rpcfw.service
    class Shops:
        async def add(self, shop: SavedShop) -> None:
            seen.append(columns_of(shop))
            session.add(shop)
            session.flush()
            seen.append(columns_of(shop))
            session.commit()
            seen.append(columns_of(shop))

    await add(Shops, scheme, SavedShop(**DECLARED))
    assert seen == [DECLARED, DECLARED, STORED]


@pytest.mark.parametrize("scheme", ["tcp", "grpc"])
async def test_a_saved_row_can_be_returned(session, scheme):
    @rpcfw.service
    class Shops:
        async def add(self, shop: SavedShop) -> SavedShop:
            session.add(shop)
            session.commit()
            session.refresh(shop)
            return shop

    sent = {name: value for name, value in DECLARED.items() if name not in ("login", "token", "city")}
    shop = await add(Shops, scheme, SavedShop(**sent))
    assert {name: getattr(shop, name) for name in sent} == sent


def test_a_row_can_be_merged_into_an_existing_one(session):
    session.add(SavedShop(id=1))
    session.commit()
    shop = session.merge(received(SavedShop, id=1, place=OSLO_DATA, url=URL))
    session.commit()
    assert (shop.place, shop.url) == (OSLO_DATA, URL)


def test_a_row_keeps_its_types_if_the_flush_fails(session):
    session.connection().execute(sqlalchemy.insert(SavedShop).values(id=1))
    shop = received(SavedShop, id=1, place=OSLO_DATA)
    session.add(shop)
    with pytest.raises(sqlalchemy.exc.IntegrityError):
        session.flush()
    assert shop.place == OSLO


def test_a_primary_key_is_converted_for_every_statement(session):
    link = received(SavedLink, url=URL)
    session.add(link)
    session.flush()
    link.visits = 1
    session.flush()
    session.delete(link)
    session.commit()
    assert session.get(SavedLink, URL) is None


@pytest.mark.parametrize(
    "session", [{"json_serializer": json.JSONEncoder(default=lambda place: place.city).encode}], indirect=True
)
def test_the_json_serializer_of_an_engine_has_priority(session):
    shop = received(SavedShop, place=OSLO_DATA)
    session.add(shop)
    session.commit()
    assert shop.place == "Oslo"


def test_an_sql_expression_is_left_to_the_database(session):
    shop = received(SavedShop)
    shop.url = sqlalchemy.func.lower(URL.upper())
    shop.place = sqlalchemy.null()
    session.add(shop)
    session.commit()
    assert (shop.url, shop.place) == (URL, None)


class Contact(pydantic.BaseModel):
    note: str = pydantic.Field("", exclude=True, alias="privateNote")


class SavedCustomer(SQLModel, table=True):
    id: int | None = Field(default=None, primary_key=True)
    contacts: list[Contact] = Field(sa_type=JSON)


def test_an_excluded_field_is_stored_under_its_name(session):
    SavedCustomer.__table__.create(session.connection())
    customer = received(SavedCustomer, contacts=[{"privateNote": "pays late"}])
    session.add(customer)
    session.commit()
    assert customer.contacts == [{"note": "pays late"}]
