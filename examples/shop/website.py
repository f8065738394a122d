"""The web application: an HTTP gateway to the services that uses one client for its whole lifetime."""

import contextlib
import dataclasses
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Annotated

from fastapi import APIRouter, Body, Depends, FastAPI, HTTPException, Request, Response
from fastapi.responses import JSONResponse
from fastapi.security import HTTPAuthorizationCredentials, HTTPBearer
from opentelemetry import trace

import rpcfw
import rpcfw.config
from examples.shop.accounts import Accounts
from examples.shop.contract import (
    CardDeclined,
    Cart,
    Catalog,
    Cents,
    Limit,
    Line,
    NothingToOrder,
    Order,
    Product,
    Quantity,
    Receipt,
    ShortText,
    UnknownOrder,
    UnknownProduct,
)
from examples.shop.tokens import sign_token

STATUS_OF_ERROR = {UnknownProduct: 404, UnknownOrder: 404, NothingToOrder: 409, CardDeclined: 402}
STATUS_OF_CODE = {
    rpcfw.Code.INVALID_ARGUMENT: 400,
    rpcfw.Code.UNAUTHENTICATED: 401,
    rpcfw.Code.PERMISSION_DENIED: 403,
    rpcfw.Code.RESOURCE_EXHAUSTED: 503,
    rpcfw.Code.UNAVAILABLE: 503,
    rpcfw.Code.DEADLINE_EXCEEDED: 504,
}

router = APIRouter()


@dataclasses.dataclass(frozen=True, slots=True)
class Services:
    """Stubs for one HTTP request. Their calls carry the request ID and the user's token."""

    catalog: Catalog
    cart: Cart


def services(
    request: Request,
    login: Annotated[HTTPAuthorizationCredentials | None, Depends(HTTPBearer(auto_error=False))],
) -> Services:
    """Return the stubs for one request. The services verify the token."""
    client: rpcfw.Client = request.app.state.client
    metadata = {"request-id": request.state.request_id}
    if login is not None:
        metadata["authorization"] = f"Bearer {login.credentials}"
    return Services(
        rpcfw.with_options(client.stub(Catalog), metadata=metadata),
        rpcfw.with_options(client.stub(Cart), metadata=metadata),
    )


Shop = Annotated[Services, Depends(services)]


@router.post("/login")
def login(
    request: Request, name: Annotated[ShortText, Body()], password: Annotated[ShortText, Body()]
) -> str:
    """Get a token, to be sent as ``Authorization: Bearer ...``."""
    accounts: Accounts = request.app.state.accounts
    roles = accounts.roles(name, password)
    if roles is None:
        raise HTTPException(401, "unknown name or wrong password")
    return sign_token(request.app.state.private_key, name, roles)


@router.get("/products")
async def search(shop: Shop, text: ShortText = "", limit: Limit = 20) -> list[Product]:
    """Search for products by name."""
    return await shop.catalog.search(text, limit)


@router.put("/products/{sku}/price")
async def set_price(shop: Shop, sku: str, price_cents: Annotated[Cents, Body(embed=True)]) -> Product:
    """Change a price. Requires the staff role."""
    return await shop.catalog.set_price(sku, price_cents)


@router.get("/cart")
async def cart(shop: Shop) -> list[Line]:
    """Return the contents of the cart."""
    return await shop.cart.contents()


@router.put("/cart/{sku}")
async def put_in_cart(shop: Shop, sku: str, quantity: Annotated[Quantity, Body(embed=True)]) -> list[Line]:
    """Set the quantity of a product in the cart. A quantity of 0 removes it."""
    return await shop.cart.put(sku, quantity)


@router.post("/orders")
async def place_order(shop: Shop) -> Order:
    """Place an order for the contents of the cart."""
    return await shop.cart.place_order()


@router.post("/orders/{order_id}/payment")
async def pay(shop: Shop, order_id: str, card: Annotated[ShortText, Body(embed=True)]) -> Receipt:
    """Pay for an order. Repeating the request does not charge the customer again."""
    return await shop.cart.pay(order_id, card)


async def name_request(request: Request, call_next: Callable[[Request], Awaitable[Response]]) -> Response:
    """Assign each request an ID, which is passed to the services and appears in their logs and traces."""
    request.state.request_id = request_id = uuid.uuid4().hex
    trace.get_current_span().set_attribute("request_id", request_id)
    response = await call_next(request)
    response.headers["X-Request-ID"] = request_id
    return response


async def answer_declared(request: Request, error: rpcfw.ServiceError) -> Response:
    """Convert a declared service error to a JSON response."""
    return JSONResponse({"error": type(error).__name__, **vars(error)}, STATUS_OF_ERROR.get(type(error), 500))


async def answer_undeclared(request: Request, error: rpcfw.RpcError) -> Response:
    """Return only the code of any other error, because its message may reveal internal details."""
    return JSONResponse({"error": error.code.name}, STATUS_OF_CODE.get(error.code, 500))


@contextlib.asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    """Keep a client open for the services that the settings name."""
    async with rpcfw.config.connect() as client:
        app.state.client = client
        yield


def create() -> FastAPI:
    """Create the application for ``uvicorn --factory examples.shop.website:create``."""
    app = FastAPI(title="Shop", lifespan=lifespan, telemetry={"operation_spans": False})
    app.state.accounts = Accounts(Path("accounts.db"))
    app.state.private_key = Path("login.key").read_text()
    app.include_router(router)
    app.middleware("http")(name_request)
    app.exception_handler(rpcfw.ServiceError)(answer_declared)
    app.exception_handler(rpcfw.RpcError)(answer_undeclared)
    return app
