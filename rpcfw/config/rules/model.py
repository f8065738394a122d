"""The format of the `[rpcfw.rules]` table. Rules are data only: they contain no expressions or patterns.

A table without the `rpcfw.rules.` prefix belongs to your application. If its entries look like traffic rules,
processes and `rpcfw rules` warn that they do not apply.
"""

import re
from typing import Annotated, Literal, Self

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, model_validator

from rpcfw._core.call import MAX_TIMEOUT_S
from rpcfw._core.endpoint import Endpoint
from rpcfw._core.text.addresses import as_url

FORMAT = 1
METHOD_RULES = ("timeout_s", "retries", "rate_limit")
"""The rules that can be set for a single method. All others apply to a whole service."""
# Matches shop.Orders, shop.Orders.place, shop.Orders/place, and gRPC's /shop.Orders/Place.
_TARGET = re.compile(r"\w[\w.-]*(/\w+)?|/\w[\w.-]*/\w+")


def address_of(url: str) -> str:
    """Return the address that identifies an instance. Raises ValueError if `url` is not a URL or `host:port`."""
    return Endpoint.parse(as_url(url)).address


def _check_target(target: str) -> str:
    if not _TARGET.fullmatch(target):
        raise ValueError(f"{target!r} is not a service or method; use shop.Orders or shop.Orders/place")
    return target


def _check_format(number: int) -> int:
    if number != FORMAT:
        raise ValueError(
            f"the rules have format {number}, but this version of rpcfw only reads format {FORMAT}"
        )
    return number


def _reject_bool(value: object) -> object:
    if isinstance(value, bool):
        raise ValueError(f"expected a number, got {value}")  # pydantic only reports ValueError
    return value


Address = Annotated[str, AfterValidator(address_of)]
MetadataName = Annotated[str, Field(min_length=1), AfterValidator(str.lower)]
Number = Annotated[float, BeforeValidator(_reject_bool)]
Count = Annotated[int, BeforeValidator(_reject_bool)]
BalancerName = Literal[
    "power_of_two",
    "round_robin",
    "smooth_weighted",
    "weighted_random",
    "least_in_flight",
    "least_loaded",
    "shortest_response",
]


class _Table(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True, allow_inf_nan=False)


class Selector(_Table):
    """Selects the instances that meet all of the given conditions. With `force`, calls never fall back to others."""

    labels: dict[str, str] = {}
    version: str | None = None
    addresses: list[Address] = []
    force: bool = False

    @model_validator(mode="after")
    def _check_conditions(self) -> Self:
        if not (self.labels or self.version or self.addresses):
            raise ValueError("select the instances with labels, version or addresses")
        return self


class Canary(Selector):
    """Sends a percentage of the calls to the selected instances, and all other calls to the remaining ones."""

    percent: Annotated[Number, Field(ge=0, le=100)]


class Route(Selector):
    """Sends calls with the given metadata, to any of the given methods, to the selected instances."""

    metadata: dict[MetadataName, str] = {}
    methods: list[str] = []


class RateLimitRule(_Table):
    """Limits the calls per second that each server process accepts."""

    rate_per_s: Annotated[Number, Field(gt=0)]
    burst: Annotated[Number, Field(ge=1)] | None = None
    per_caller: bool = False


class TargetRules(_Table):
    """The rules of one service or method."""

    timeout_s: Annotated[Number, Field(gt=0, le=MAX_TIMEOUT_S)] | None = None
    retries: Annotated[Count, Field(ge=0, le=10)] | None = None
    rate_limit: RateLimitRule | None = None
    balancer: BalancerName | None = None
    weight: dict[Address, Annotated[Count, Field(ge=0, le=1_000_000)]] = {}
    disabled: dict[Address, bool] = {}
    canary: Canary | None = None
    route: dict[Annotated[str, Field(min_length=1)], Route] = {}
    # The name of both a metadata key and a label. With `by_tag = "lane"`, a call with the metadata `lane=blue` goes to
    # the instances with the label `lane=blue`. See `rpcfw.router.ByTag`.
    by_tag: MetadataName | None = None
    # Forces all routing rules of the service: if one leaves no instance, the call fails instead of ignoring it.
    force: bool | None = None


class Rules(_Table):
    """All traffic rules, by service (`shop.Orders`) or method (`shop.Orders/place`)."""

    format: Annotated[int, AfterValidator(_check_format)] = FORMAT
    services: dict[Annotated[str, AfterValidator(_check_target)], TargetRules] = {}

    @model_validator(mode="after")
    def _check_methods(self) -> Self:
        for target, rules in self.services.items():
            if "/" in target and (names := sorted(rules.model_fields_set.difference(METHOD_RULES))):
                service = target.split("/")[-2]
                raise ValueError(f"{names[0]} cannot be set for the method {target}; set it for {service}")
        return self
