"""Selects the methods that a server offers over HTTP or gRPC."""

import dataclasses
from collections.abc import Sequence

from rpcfw._core.interface import MethodSpec, ServiceSpec, specs_of
from rpcfw._core.interface.spec import is_reserved
from rpcfw._core.text.method_names import find_method


def exposed_specs(specs: Sequence[ServiceSpec], expose: Sequence[str | type] | None) -> Sequence[ServiceSpec]:
    """Return services with only the selected methods. Raises ValueError if an entry of `expose` selects nothing."""
    if expose is None:
        return specs
    methods = [method for spec in specs for method in spec.methods.values()]
    # "*" selects these services. rpcfw's own services must be listed by name.
    public = [spec.name for spec in specs if not is_reserved(spec)]
    chosen = set[MethodSpec]()
    for entry in expose:
        if not (found := _selected(entry, methods, public)):
            raise ValueError(
                f"cannot expose {entry!r}; use a service's class or name ({', '.join(each.name for each in specs)})"
                ", or a name such as 'Service/method'. Transaction steps must be listed by name"
            )
        chosen.update(found)
    return [
        dataclasses.replace(spec, methods=kept)
        for spec in specs
        if (kept := {name: each for name, each in spec.methods.items() if each in chosen})
    ]


def hidden_services(specs: Sequence[ServiceSpec], exposed: Sequence[ServiceSpec]) -> frozenset[str]:
    """Return the names of the services that have no exposed method."""
    return frozenset(spec.name for spec in specs) - {spec.name for spec in exposed}


def _selected(entry: str | type, methods: Sequence[MethodSpec], public: list[str]) -> list[MethodSpec]:
    services = [spec.name for spec in specs_of(entry)] if isinstance(entry, type) else [entry]
    if members := [each for each in methods if each.service in (public if entry == "*" else services)]:
        # Selecting a service does not select its transaction steps.
        return [each for each in members if not any(one._is_internal for one in each.markers)]
    path = find_method(str(entry), (each.path for each in methods))
    return [each for each in methods if each.path == path]
