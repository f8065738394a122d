"""Infers which side of a connection implements each service, so that a report names the side that a change affects."""

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from rpcfw._core.interface.kinds import Schema
from rpcfw._core.interface.unions import schemas_in


class Sides(NamedTuple):
    """The words for the peers that call a service, and for those that implement it."""

    callers: str
    owners: str


SERVED: Final = Sides("clients", "servers")
_EITHER: Final = Sides("clients or servers", "clients or servers")


def _references_in(schema: Schema) -> Iterator[tuple[str, bool]]:
    """Yield the name of each service that a service passes by reference, and whether it is in an argument."""
    for method in schema["methods"].values():
        arguments = [each["type"] for each in method["parameters"]]
        for types, is_argument in ((arguments, True), ([method["result"]], False)):
            for part in schemas_in(types, schema["definitions"]):
                if "reference_service" in part:
                    yield part["reference_service"], is_argument


def sides_of(schemas: Iterable[Schema]) -> dict[str, Sides]:
    """Return the sides of each service. The sender of a reference is assumed to implement it."""
    references: dict[str, set[tuple[str, bool]]] = {}
    for schema in schemas:
        references.setdefault(schema["service"], set()).update(_references_in(schema))
    passed = {target for name in references for target, _ in references[name] if target != name}
    found: dict[str, set[Sides]] = {}

    def visit(name: str, sides: Sides) -> None:
        if sides in found.setdefault(name, set()):
            return
        found[name].add(sides)
        opposite = Sides(callers=sides.owners, owners=sides.callers)
        for target, is_argument in references.get(name, ()):
            visit(target, opposite if is_argument else sides)

    for name in references.keys() - passed:
        visit(name, SERVED)
    # The remaining services are only reached through a cycle, so any of them may be the one that is served.
    for name in references.keys() - found.keys():
        visit(name, SERVED)
    return {name: sides.pop() if len(sides) == 1 else _EITHER for name, sides in found.items()}
