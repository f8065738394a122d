"""Cache penetration: every request for an ID that does not exist bypasses the cache and queries the database.

There is nothing to cache for such an ID, so many of these requests can overload the database, whether by accident or on
purpose. There are two solutions:

- Null caching stores the absence of a product for a limited time. It handles repeated requests for the same ID.
  It does not help with many different IDs, which also evict real products from the cache.
- A Bloom filter holds the existing IDs and rejects nearly all others. Each new product must be added to it.

A related problem is the cache stampede, in which many callers miss the same product at once. They can share one query.
"""

import asyncio

import rpcfw
from examples.consistency.bloom import BloomFilter
from examples.consistency.lesson import expect
from rpcfw.testing import Simulation

PRODUCTS = 50
ROOM = 100
"""The capacity of the cache."""
SAMPLE = 10_000
PRODUCT_S = 3600.0
"""How long a cache keeps a product."""


class Database:
    """A simulated database that takes 50 ms per query and counts its queries."""

    def __init__(self) -> None:
        self.products = {str(number): f"product {number}" for number in range(PRODUCTS)}
        self.queries = 0

    async def find(self, product_id: str) -> str | None:
        """Return the name of a product, or None if it does not exist."""
        self.queries += 1
        await asyncio.sleep(0.05)
        return self.products.get(product_id)


@rpcfw.service("examples.Catalog")
class Catalog:
    """A product catalog with a cache in front of the database.

    Args:
        database: the database that contains all products.
        null_s: how long to cache the absence of a product, or 0 to disable null caching.
        known: an optional filter of the existing IDs, which is checked first.
        joins: whether callers that miss the same product share one query.
    """

    def __init__(
        self, database: Database, null_s: float = 0.0, known: BloomFilter | None = None, joins: bool = False
    ) -> None:
        self.database = database
        self._null_s = null_s
        self._known = known
        self._joins = joins
        self._cache: dict[str, tuple[str | None, float]] = {}
        self._queries: dict[str, asyncio.Task[str | None]] = {}

    @rpcfw.idempotent
    async def find(self, product_id: str) -> str | None:
        """Return the name of a product, or None if it does not exist."""
        if self._known is not None and product_id not in self._known:
            return None
        now = asyncio.get_running_loop().time()
        name, expires = self._cache.get(product_id, (None, now))
        if now < expires:
            return name
        name = await (self._join(product_id) if self._joins else self.database.find(product_id))
        if name is not None or self._null_s:
            self._cache[product_id] = name, now + (self._null_s if name is None else PRODUCT_S)
            if len(self._cache) > ROOM:
                del self._cache[next(iter(self._cache))]  # the oldest
        return name

    async def _join(self, product_id: str) -> str | None:
        query = self._queries.get(product_id)
        if query is None:
            with rpcfw.detached():  # the first caller's deadline must not cancel the shared query
                query = self._queries[product_id] = asyncio.create_task(self.database.find(product_id))
            query.add_done_callback(lambda _: self._queries.pop(product_id))
        return await asyncio.shield(query)


async def play(simulation: Simulation) -> None:
    """Send the same requests to catalogs with each kind of protection, and count the database queries."""
    products = [str(number) for number in range(PRODUCTS)]
    known = BloomFilter(PRODUCTS)
    for product_id in products:
        known.add(product_id)
    print(f"A catalog of {PRODUCTS} products. Its cache has room for {ROOM} entries.\n")
    print("queries for       50 products  1 missing id, 100 times  100 missing ids  the products again")
    plain = await count(Catalog(Database()), products)
    nulls = await count(Catalog(Database(), null_s=60.0), products)
    bloom = await count(Catalog(Database(), known=known), products)
    for name, counts in (("unprotected", plain), ("null caching", nulls), ("Bloom filter", bloom)):
        print(f"{name:12}  {counts[0]:15}  {counts[1]:23}  {counts[2]:15}  {counts[3]:18}")
    expect(plain == [50, 100, 100, 0], "without protection, each call for a missing id is a query")
    expect(nulls[1] == 1, "null caching answers for an id that was asked for before")
    expect(nulls[3] == 50, "different ids push the products out of a cache that keeps nulls")
    expect(bloom[1] + bloom[2] < 10 and bloom[3] == 0, "a Bloom filter lets few missing ids through")

    large = BloomFilter(SAMPLE)
    for number in range(SAMPLE):
        large.add(f"known {number}")
    errors = sum(f"unknown {number}" in large for number in range(SAMPLE)) / SAMPLE
    print(
        f"\nA filter of {SAMPLE:,} ids has {len(large):,} bytes. It lets {errors:.1%} of other ids through."
    )
    expect(errors < 0.015, "the filter is wrong as often as planned, 1 %")

    began = simulation.elapsed_s
    catalog = Catalog(Database(), null_s=60.0)
    await catalog.find("new")
    catalog.database.products["new"] = "new product"
    while await catalog.find("new") is None:  # noqa: ASYNC110  # poll, as a user would
        await asyncio.sleep(1.0)
    waited_s = simulation.elapsed_s - began
    print(
        f"With null caching, a product that was requested before it existed is found after {waited_s:.0f} s."
    )
    expect(60 <= waited_s < 62, "a null expires")

    print("\n100 callers miss the same product at the same time:")
    for joins in (False, True):
        catalog = Catalog(Database(), joins=joins)
        await asyncio.gather(*(catalog.find("1") for _ in range(100)))
        print(
            f"{catalog.database.queries:3} queries {'if they share the query in progress' if joins else 'by default'}"
        )
        expect(catalog.database.queries == (1 if joins else 100), "callers that join a query make none")


async def count(catalog: Catalog, products: list[str]) -> list[int]:
    """Count the queries for four workloads: all products, one missing ID, many missing IDs, all products again."""
    counts = []
    async with (
        rpcfw.serve(catalog) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        for ids in (products, ["-1"] * 100, [f"-{number}" for number in range(2, 102)], products):
            before = catalog.database.queries
            for product_id in ids:
                await client.stub(Catalog).find(product_id)
            counts.append(catalog.database.queries - before)
    return counts
