"""Cookies, the values of HTML's time inputs, and empty paths."""

import dataclasses
import datetime

import pytest
import starlette.requests

import rpcfw
from rpcfw import http
from tests.protocols.http.raw import serving

FORM = {"content-type": "application/x-www-form-urlencoded"}


@dataclasses.dataclass
class Booking:
    start: datetime.datetime
    alarms: list[datetime.time]


@rpcfw.service
class Site:
    async def remember(self, value: str) -> None:
        http.set_cookie("note", value)

    async def recall(self) -> str:
        return http.current_request().cookies["note"]

    async def log_in(self) -> None:
        expires = datetime.datetime(2027, 1, 2, 4, tzinfo=datetime.timezone(datetime.timedelta(hours=1)))
        options = {"max_age": 0, "expires": expires, "domain": "shop.example", "samesite": "strict"}
        http.set_cookie("id", "7", path=None, secure=True, httponly=True, **options)

    @http.post("/book", form=True)
    async def book(self, booking: Booking) -> Booking:
        return booking

    @http.get("/wake")
    async def wake(self, at: datetime.time, label: str = "") -> list[str]:
        return [at.isoformat(), label]

    @http.get("/files/{name:path}")
    async def read(self, name: str) -> str:
        return f"read {name!r}"

    @http.delete("/files/{name:path}")
    async def delete(self, name: str) -> None: ...

    @http.put("/files/{name:path}")
    async def write(self, name: str = "") -> str:
        return f"write {name!r}"

    @http.get("/pages/{name:path}")
    async def page(self, name: str) -> str:
        return "page"

    @http.get("/{section}/")
    async def index(self, section: int) -> str:
        return "index"


@rpcfw.service
class Files:
    read, delete, write = Site.read, Site.delete, Site.write


@pytest.mark.parametrize(
    "value", ["", "abc.-_", "a; Domain=evil.example", 'say "hi", \\ 100%', "café", "YQ=="]
)
async def test_a_cookie_comes_back_unchanged_and_cannot_add_an_attribute(value):
    async with serving(Site()) as site:
        header = (await site.ask("/Site/remember", {"value": value})).headers["set-cookie"]
        pair, *attributes = header.split("; ")
        assert attributes == ["Path=/", "SameSite=lax"]
        assert (await site.ask("/Site/recall", {}, {"cookie": pair})).json() == value
    assert starlette.requests.cookie_parser(pair) == {"note": value}


async def test_a_cookie_can_have_a_number_and_expire_after_some_seconds(monkeypatch):
    @rpcfw.service
    class Users:
        async def log_in(self) -> None:
            http.set_cookie("id", 7, expires=60)

    monkeypatch.setattr("rpcfw._protocols.http.cookies.wall_clock", lambda: 0)
    async with serving(Users()) as site:
        header = (await site.ask("/Users/log_in", {})).headers["set-cookie"]
    assert header.startswith("id=7; Expires=Thu, 01 Jan 1970 00:01:00 GMT")


async def test_a_cookie_has_the_given_attributes():
    async with serving(Site()) as site:
        assert (await site.ask("/Site/log_in", {})).headers["set-cookie"] == (
            "id=7; Max-Age=0; Expires=Sat, 02 Jan 2027 03:00:00 GMT; Domain=shop.example; SameSite=strict; "
            "Secure; HttpOnly"
        )


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"key": "a=b"}, "invalid cookie name 'a=b'"),
        ({"value": "a\r\nb"}, "urllib.parse.quote"),
        ({"value": "茶"}, "urllib.parse.quote"),
        ({"path": "/; Secure"}, "path of a cookie"),
        ({"samesite": "loose"}, "got 'loose'"),
        ({"expires": datetime.datetime(2027, 1, 2)}, "with a time zone"),
    ],
)
def test_an_invalid_cookie_is_rejected(arguments, message):
    with pytest.raises(ValueError, match=message):
        http.set_cookie(**{"key": "id", **arguments})


async def test_times_can_omit_their_seconds():
    async with serving(Site()) as site:
        response = await site.ask(
            "/book", b"start=2027-01-02T10%3A30&alarms=09%3A00&alarms=09%3A05%3A30", FORM
        )
        assert response.json() == {"start": "2027-01-02T10:30:00", "alarms": ["09:00:00", "09:05:30"]}
        assert (await site.ask("GET /wake?at=06:30&label=06:30")).json() == ["06:30:00", "06:30"]
        assert (await site.ask("GET /wake?at=25:30")).status == 400


async def test_a_path_parameter_can_be_empty_unless_that_could_change_data():
    async with serving(Files()) as site:
        assert (await site.ask("GET /files/")).json() == "read ''"
        assert (await site.ask("PUT /files/")).json() == "write ''"
        assert (await site.ask("DELETE /files/")).status == 405
        assert (await site.ask("GET /files")).status == 404


async def test_any_other_route_takes_precedence_over_an_empty_path():
    async with serving(Site()) as site:
        assert (await site.ask("GET /pages/")).json()["details"] == {"field": "section"}
