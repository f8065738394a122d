"""The JSON calls in Django-Bolt. The command line arguments go to `runbolt`."""

# Django has no type hints, and Django-Bolt may be missing.
# mypy: disable-error-code="import-not-found, import-untyped, untyped-decorator"

import asyncio
import gc
import sys

import django
from django.conf import settings
from django.core.management import call_command
from django_bolt import BoltAPI

from benchmarks.peers.structs import ORDERS, Order, Query

settings.configure(
    DEBUG=False,
    SECRET_KEY="benchmark",
    ALLOWED_HOSTS=["127.0.0.1"],
    INSTALLED_APPS=["django_bolt"],
    BOLT_API=[f"{__name__}:api"],
    BOLT_COMPRESSION=None,
    LOGGING={"version": 1, "loggers": {"django.server": {"level": "WARNING"}}},  # turns off the access log
)
django.setup()
api = BoltAPI(enable_logging=False, compression=False, validate_response=False)


@api.get("/orders/{number}")
async def get_order(number: int) -> Order:
    return ORDERS[number]


@api.post("/find")
async def find_order(query: Query) -> Order:
    return ORDERS[query.number]


@api.get("/waiting/orders/{number}")
async def get_order_waiting(number: int) -> Order:
    await asyncio.sleep(0)
    return ORDERS[number]


@api.post("/waiting/find")
async def find_order_waiting(query: Query) -> Order:
    await asyncio.sleep(0)
    return ORDERS[query.number]


if __name__ == "__main__":
    gc.freeze()
    call_command("runbolt", *sys.argv[1:])
