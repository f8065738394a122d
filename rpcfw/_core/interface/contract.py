"""Builds the schema for schema files and reflection: the wire format, plus routes, error codes and transaction steps.

`rpcfw check` compares these entries. They do not affect fingerprints.
"""

import base64
import contextlib
from collections.abc import Iterable, Iterator
from typing import Any

from rpcfw._core.custom_types.messages import files_of
from rpcfw._core.hints import read_annotations, resolved, without_annotations
from rpcfw._core.interface.declare import spec_of
from rpcfw._core.interface.describer import Describer
from rpcfw._core.interface.http_mapping import status_of_declared
from rpcfw._core.interface.kinds import Schema
from rpcfw._core.interface.markers import guards_in
from rpcfw._core.interface.rules import function_name
from rpcfw._core.interface.schema import method_schema, service_schema
from rpcfw._core.interface.spec import ContractMarker, MethodSpec, ServiceSpec
from rpcfw._core.tree import Model, PydanticClass, Reach, Record, node_of
from rpcfw._core.tree.classes import config_of
from rpcfw.errors import InterfaceError, error_info


def contract_schema(spec: ServiceSpec) -> Schema:
    """Return the full schema of a service.

    If an implementation adds to a method, "declared" holds that method as the interface alone declares it.
    """
    interface = spec_of(spec.interface)
    schema = {**service_schema(spec)}
    describer = Describer({}, detailed=True)
    # Describe the types again, to add details and to find their classes. This fails if an annotation uses the local
    # names of a function, which were only available when the service was declared.
    try:
        methods, of_interface = _methods(spec, describer), _methods(interface, describer)
        schema["definitions"] = schema["definitions"] | _definitions(describer)
        schema["detailed"] = True
    except InterfaceError:
        methods, of_interface = _methods(spec), _methods(interface)
    declared = {name: method for name, method in of_interface.items() if method != methods.get(name)}
    if files := files_of(describer.messages.values()):
        schema["proto_messages"] = sorted(describer.messages)
        schema["proto_files"] = [base64.b64encode(file).decode() for file in files.values()]
    # `versions.compatibility` only compares the additional entries if both schemas have "full_contract".
    # Likewise, "detailed" marks the presence of rules, the names of enum members, guards and tools.
    return {**schema, "methods": schema["methods"] | methods, "declared": declared, "full_contract": True}


def _methods(spec: ServiceSpec, describer: Describer | None = None) -> dict[str, Schema]:
    return {name: _method(method, describer) for name, method in spec.methods.items()}


def _method(method: MethodSpec, describer: Describer | None) -> Schema:
    """Return a method's schema with its FastAPI parameter markers, its error codes and the entries of its markers."""
    schema = {**method.schema}
    if describer:
        detailed = method_schema(method, describer)
        schema |= {key: detailed[key] for key in ("parameters", "result", "raises")}
    errors = schema["raises"]
    schema["raises"] = []
    if guards := guards_in(method.markers):
        schema["guards"] = [function_name(each.provider) for each in guards]
    if method._is_resumable:
        schema["cursor"] = _cursor(method)
    for each in method.parameters:
        for note in without_annotations(each.type)[1]:
            if type(note).__module__ == "fastapi.params" and hasattr(note, "is_required"):
                schema.setdefault("fastapi", {})[each.name] = {"required": note.is_required()}
    for error, described in zip(method.raises, errors, strict=True):
        info = error_info(error)
        bases = [base.__name__ for base in error.__mro__[1:] if base in method.raises]
        codes = {"code": info.code.name, "reason": info.reason, "status": status_of_declared(error)}
        schema["raises"].append({**described, **codes, "bases": bases})
    # The order is reversed so that the topmost marker wins if two set the same entry.
    for marker in reversed(method.markers):
        # Markers that this package cannot import, such as routes and transaction steps, describe themselves.
        if isinstance(marker, ContractMarker):
            schema |= marker._contract(method)
    return schema


def _cursor(method: MethodSpec) -> Schema:
    """Return the parameter of a resumable method, and the names or positions of its items' cursor on the wire."""
    declared = next(each["values"] for each in method.schema["markers"] if each["name"] == "resumable")
    keys: set[str | int] = set()
    for shape in (each.shape for each in node_of(method.result).members if isinstance(each, Record)):
        index = [field.attribute for field in shape.fields].index(declared["field"])
        first_position = 0 if shape.tag is None else 1
        keys.add(shape.fields[index].name if shape.layout == "map" else first_position + index)
    return {"parameter": declared["parameter"], "keys": sorted(keys, key=str)}


def _definitions(describer: Describer, *, in_computed_field: bool = False) -> dict[str, Any]:
    """Return the definitions of classes, with the JSON names and computed fields that pydantic gives them."""
    definitions: dict[str, Any] = describer.finish()
    classes = {key: record.cls for key, record in describer.classes.items()}
    names = _json_names([getattr(cls, "__pydantic_core_schema__", None) for cls in classes.values()])
    closed = {*_closed_by_models(describer.classes.values())}
    for key, cls in classes.items():
        if cls in closed:
            definitions[key]["closed_by_model"] = True
        for field in definitions[key]["fields"]:
            if isinstance(describer.classes[key], Model) and not field["required"]:
                field["may_be_unset"] = True
            inputs, outputs = names.get((cls, field["name"]), ((), ()))
            if {*inputs, *outputs} - {field["name"]}:
                field.update(json_inputs=sorted(inputs), json_outputs=sorted(outputs))
        for name, info in getattr(cls, "model_computed_fields", {}).items():
            # Within the type of a computed field, further computed fields are only named, which ends the recursion.
            definitions[key].setdefault("computed", {})[info.alias or name] = (
                None if in_computed_field else _computed(info)
            )
    return definitions


def _closed_by_models(records: Iterable[Record]) -> Iterator[type]:
    """Yield the dataclasses and TypedDicts that reject unknown fields when a pydantic class validates them."""
    for model in (each for each in records if isinstance(each, PydanticClass)):
        for part in (part for child in model.children for part in child.walk(Reach.OUTSIDE_MODELS)):
            if (
                type(part) is Record
                and (config_of(part.cls) or config_of(model.cls)).get("extra") == "forbid"
            ):
                yield part.cls


def _computed(info: Any) -> Schema | None:
    """Return the type of a computed field and its classes, or None. The field need not have a supported type."""
    describer = Describer({}, in_model=True, detailed=True)
    with contextlib.suppress(Exception):  # evaluating an annotation can raise anything
        getter = getattr(info.wrapped_property, "fget", None) or info.wrapped_property.func
        hint, _ = without_annotations(resolved(read_annotations(getter)).get("return", info.return_type))
        described = describer.describe(hint)
        return {"type": described, "definitions": _definitions(describer, in_computed_field=True)}
    return None


def _json_names(core_schemas: list[Any]) -> dict[tuple[type, str], tuple[set[str], set[str]]]:
    """Return the names that pydantic reads and writes, by class and field. A nested path is joined by dots."""
    names: dict[tuple[type, str], tuple[set[str], set[str]]] = {}
    # Search pydantic's nested dicts and lists. Each entry has a node, its key in its parent, and the schema of the
    # enclosing class. The list grows during the loop.
    pending: list[tuple[Any, Any, Any]] = [(core_schemas, "", {})]
    seen = set[int]()
    for node, name, owner in pending:
        if not isinstance(node, dict | list | tuple) or id(node) in seen:
            continue
        seen.add(id(node))
        entries: dict[Any, Any] = node if isinstance(node, dict) else dict(enumerate(node))
        if entries.get("type") in ("model-field", "dataclass-field", "typed-dict-field"):
            name = entries.get("name", name)
            config = owner.get("config", {})
            inputs, outputs = names.setdefault((owner.get("cls"), name), (set(), set()))
            alias = (config.get("validate_by_alias", True) and entries.get("validation_alias")) or name
            inputs.update(".".join(map(str, path)) for path in _alias_paths(alias))
            if config.get("validate_by_name", config.get("populate_by_name")):
                inputs.add(name)
            outputs.add(entries.get("serialization_alias", name))
        owner = node if entries.get("type") in ("model", "dataclass", "typed-dict") else owner
        pending += [(value, key, owner) for key, value in entries.items()]
    return names


def _alias_paths(alias: str | list[Any]) -> list[Any]:
    """Return a pydantic alias as a list of paths. It can be a name, one path, or a choice of paths."""
    if isinstance(alias, str):
        return [[alias]]
    return alias if isinstance(alias[0], list) else [alias]
