"""Finds the changes between two versions of a service that affect only its protobuf wire format.

A service has a protobuf schema if it has a lock file or was generated from a .proto file.
"""

import functools
from collections.abc import Iterator
from typing import Any

from rpcfw._core.interface import Change, Schema, ServiceSpec
from rpcfw._core.interface.versions.compatibility import is_numbered
from rpcfw._protocols.protobuf.lock import lock_path
from rpcfw._protocols.protobuf.messages import ProtoDescriptors
from rpcfw_codegen.proto import require_protobuf

_FIX = "restore the number in the lock file or the .proto file, or add a field with a new name"


def protobuf_schema(service: ServiceSpec) -> dict[str, Any]:
    """Return the "protobuf" entry of a service's schema, or an empty dict if it has none.

    Raises InterfaceError if the lock file is out of date.
    """
    path, methods = lock_path(service.interface), service.methods.values()
    if not (path and path.exists()) and not any(method.marker(ProtoDescriptors) for method in methods):
        return {}
    require_protobuf()
    from rpcfw._protocols.protobuf.descriptors import describe
    from rpcfw._protocols.protobuf.layout import available

    types: dict[str, dict[str, Any]] = {}
    define = functools.partial(_define, types)
    roots: dict[str, dict[str, str]] = {}
    for method in available(methods):
        descriptor, errors = describe(method)
        roots[method.name] = {
            "request": define(descriptor.input_type),
            "response": define(descriptor.output_type),
        }
        for error in errors.keys() & method.raises:
            message = descriptor.input_type.file.pool.FindMessageTypeByName(errors[error])
            roots[method.name][f"error {error.__name__}"] = define(message)
    sorted_roots = {name: dict(sorted(each.items())) for name, each in roots.items()}
    return {"protobuf": {"methods": sorted_roots, "types": dict(sorted(types.items()))}}


def _define(types: dict[str, Any], descriptor: Any) -> str:
    """Add a message or enum, and the types in it, to `types`. Return its name."""
    from google.protobuf.descriptor_pb2 import FieldDescriptorProto

    if descriptor.full_name not in types:
        entries = types[descriptor.full_name] = {}
        for value in getattr(descriptor, "values", ()):
            entries[value.name] = {"number": value.number}
        for field in getattr(descriptor, "fields", ()):
            inner = field.message_type or field.enum_type
            kind = FieldDescriptorProto.Type.Name(field.type).removeprefix("TYPE_").lower()
            entries[field.name] = {
                "number": field.number,
                "kind": f"repeated {kind}" if field.is_repeated else kind,
                "optional": field.has_presence,
                "required": field.is_required,
                "json_name": field.json_name,
                "oneof": _oneof_of(field),
                **({"type": _define(types, inner)} if inner else {}),
            }
    return str(descriptor.full_name)


def _oneof_of(field: Any) -> str:
    """Return the name of a field's oneof, or an empty string."""
    oneof = field.containing_oneof
    # protoc represents `optional` as a oneof with one field, and adds a prefix of "_" and any number of "X".
    if oneof is None or (len(oneof.fields) == 1 and oneof.name.lstrip("X").startswith("_")):
        return ""
    return str(oneof.name)


def protobuf_changes(old: Schema | None, new: Schema | None) -> Iterator[Change]:
    """Yield the changes to the numbers and types of fields and enum values. Messages are paired by their use."""
    if old is not None and new is not None:
        yield from dict.fromkeys([*_service_changes(old, new), *_message_changes(old, new)])


def _message_changes(old: Schema, new: Schema) -> Iterator[Change]:
    """Yield the changes inside ``_pb2`` classes, which also affect native calls."""
    if names := sorted({*old.get("proto_messages", ())} & {*new.get("proto_messages", ())}):
        require_protobuf()
        from rpcfw._protocols.protobuf.descriptors import messages_in_schema

        was, now = messages_in_schema(old), messages_in_schema(new)
        before: dict[str, Any] = {}
        after: dict[str, Any] = {}
        pairs = [(_define(before, was[name]), _define(after, now[name])) for name in names]
        yield from _compared(before, after, pairs)


def _service_changes(old: Schema, new: Schema) -> Iterator[Change]:
    if not is_numbered(old):
        return
    if not is_numbered(new):
        problem = "the protobuf lock file is missing, so field numbers may have changed; restore it"
        yield Change(old["service"], "lock file removed", True, f"{old['service']}: {problem}")
    if "protobuf" not in old or "protobuf" not in new:
        return
    before, after = old["protobuf"], new["protobuf"]
    for method in sorted((before["methods"].keys() & new["methods"]) - after["methods"].keys()):
        path, problem = f"{old['service']}.{method}", "gRPC cannot pass references; add a new method instead"
        yield Change(path, "gRPC method removed", True, f"{path}: {problem}")
    pairs = [
        (name, after["methods"][method][role])
        for method, roots in before["methods"].items()
        for role, name in roots.items()
        if role in after["methods"].get(method, ())
    ]
    yield from _compared(before["types"], after["types"], list(dict.fromkeys(pairs)))


def _compared(before: Schema, after: Schema, pairs: list[tuple[str, str]]) -> Iterator[Change]:
    """Yield the changes between pairs of an old and a new type. Fields are matched by name, or else by number."""
    for old_type, new_type in pairs:  # nested types are appended
        entries = after[new_type]
        yield from _field_changes(old_type, before[old_type], entries)
        by_number = {entry["number"]: name for name, entry in entries.items()}
        for name, was in before[old_type].items():
            successor = name if name in entries else by_number.get(was["number"])
            if successor is None:
                continue
            now = entries[successor]
            if change := _change(f"{old_type}.{name}", was, now, "" if successor == name else successor):
                yield change
            # An enum cannot be compared with a message. `_change` has reported that the kind differs.
            is_comparable = "type" in was and was["kind"] == now["kind"]
            if is_comparable and (was["type"], now["type"]) not in pairs:
                pairs.append((was["type"], now["type"]))


def _field_changes(message: str, old: Schema, new: Schema) -> Iterator[Change]:
    """Yield the changes to the oneofs, JSON names and required fields of a message."""
    # Enums and the messages in older schema files do not have these entries.
    if not all("oneof" in entry for entry in (*old.values(), *new.values())):
        return
    before, after = (
        {entry["number"]: {**entry, "name": name} for name, entry in fields.items()} for fields in (old, new)
    )
    shared = before.keys() & after.keys()
    for number, field in (after | before).items():
        path = f"{message}.{field['name']}"
        was, now = before.get(number, {}), after.get(number, {})
        if was.get("required", False) != now.get("required", False):
            problem = "only one version requires the field, and rejects messages without it; keep its label"
            yield Change(path, "protobuf label changed", True, f"{path}: {problem}")
        if number not in shared:
            continue
        if was["name"] == now["name"] and was["json_name"] != now["json_name"]:
            problem = f"its json_name was {was['json_name']!r} and is now {now['json_name']!r}"
            yield Change(
                path, "JSON name changed", True, f"{path}: {problem}, so JSON callers lose it; keep the name"
            )
        if _rivals(before, number) & shared != _rivals(after, number) & shared:
            problem = "fields moved into or out of its oneof, so a receiver may drop a value; add a new field instead"
            yield Change(path, "protobuf oneof changed", True, f"{path}: {problem}")
        elif bool(was["oneof"]) != bool(now["oneof"]):
            problem = "it is in a oneof in only one version; check the code that tests which field is set"
            yield Change(path, "protobuf oneof changed", False, f"{path}: {problem}", warning=True)


def _rivals(fields: dict[int, Any], number: int) -> set[int]:
    """Return the numbers of the other fields in a field's oneof."""
    oneof = fields[number]["oneof"]
    return {other for other, field in fields.items() if oneof and field["oneof"] == oneof} - {number}


def _change(path: str, was: Schema, now: Schema, new_name: str) -> Change | None:
    if was["number"] != now["number"]:
        problem = (
            f"the number changed from {was['number']} to {now['number']}, so the value is lost or misread"
        )
        return Change(path, "protobuf number changed", True, f"{path}: {problem}; {_FIX}")
    if was.get("kind") != now.get("kind"):
        problem = f"field {was['number']} changed from {was['kind']} to {now['kind']}"
        return Change(path, "protobuf type changed", True, f"{path}: {problem}; use a new number")
    if new_name:
        problem = f"number {was['number']} is now {new_name}; this is only safe if its meaning is unchanged"
        return Change(path, "protobuf number reused", False, f"{path}: {problem}", warning=True)
    if was.get("optional") != now.get("optional"):
        problem = (
            "it is optional in only one version, so a zero, False or empty string can arrive as the default, and an "
            "omitted default as zero; upgrade all gRPC peers together, or add a field with a new name"
        )
        return Change(path, "protobuf presence changed", False, f"{path}: {problem}", warning=True)
    return None
