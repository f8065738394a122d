"""A deterministic catalog of 20,000 sample products."""

import itertools
from collections.abc import Iterator

from examples.shop.contract import Product

COLOURS = ("black", "blue", "brown", "green", "grey", "orange", "purple", "red", "white", "yellow")
MATERIALS = ("bamboo", "cotton", "felt", "glass", "leather", "linen", "oak", "steel", "tin", "wool")
SIZES = ("tiny", "small", "handy", "plain", "light", "sturdy", "wide", "tall", "large", "huge")
THINGS = (
    *("bag", "basket", "belt", "bottle", "bowl", "box", "brush", "chair", "cup", "cushion"),
    *("frame", "hat", "jar", "kettle", "lamp", "ladder", "plate", "stool", "table", "teapot"),
)


def products() -> Iterator[Product]:
    """Yield one product for each combination of colour, material, size and kind."""
    for number, (thing, colour, material, size) in enumerate(
        itertools.product(THINGS, COLOURS, MATERIALS, SIZES), 1
    ):
        yield Product(f"P{number:05}", f"{size} {colour} {material} {thing}", 299 + number * 7919 % 20_000)
