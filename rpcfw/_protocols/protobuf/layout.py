"""Builds the descriptor of a .proto file from Python interfaces.

A *form* describes how a Python type maps to protobuf; see `forms.py`.
Fields keep the order of their form's members, because `converter` pairs the two by position.
"""

import collections
import dataclasses
import re
from collections.abc import Iterable, Sequence
from typing import Any, Final

from google.protobuf.descriptor_pb2 import DescriptorProto, FieldDescriptorProto, FileDescriptorProto

from rpcfw._core.custom_types.messages import files_of
from rpcfw._core.interface import MethodSpec
from rpcfw._core.method_codec import codec_of
from rpcfw._core.text.method_names import pascal_case as pascal_case  # noqa: PLC0414  # for the generator
from rpcfw._core.text.method_names import snake_case as snake_case  # noqa: PLC0414  # for the generator
from rpcfw._core.tree import node_of
from rpcfw._core.tree.traits import protobuf_types
from rpcfw._protocols.protobuf import model_fields
from rpcfw._protocols.protobuf.forms import Form, Forms, RecordField
from rpcfw._protocols.protobuf.lock import Lock
from rpcfw.errors import InterfaceError

_SCALARS: Final = {
    "bool": "bool", "int": "int64", "number": "int64", "float": "double", "str": "string", "text": "string",
    "bytes": "bytes",
}  # fmt: skip
_WELL_KNOWN: Final = {
    "datetime": ("Timestamp", "timestamp"),
    "timedelta": ("Duration", "duration"),
    "any": ("Value", "struct"),
    "null": ("Empty", "empty"),
}
"""The message in ``google.protobuf`` for each kind of form, and the name of its file."""
_IDENTIFIER: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")


def key_type(key: Form) -> str:
    """Return the protobuf type of a map's keys."""
    if key.kind == "enum" and all(type(value) is int for value in key.choices.values()):
        return "int64"
    return _SCALARS[key.kind] if key.kind in ("bool", "int", "number") else "string"


def available(methods: Iterable[MethodSpec]) -> list[MethodSpec]:
    """Return the methods that protobuf can carry: those that pass no objects by reference."""
    return [method for method in methods if not codec_of(method).has_references]


def imported_messages(methods: Iterable[MethodSpec]) -> list[Any]:
    """Return the descriptors of the ``_pb2`` classes that some methods use."""
    types = [part for m in methods for part in (m.result, *m.raises, *(p.type for p in m.parameters))]
    return list(dict.fromkeys(each.descriptor for part in types for each in protobuf_types(node_of(part))))


class ProtoFileBuilder:
    """Collects the services of one package, and their messages, in a file descriptor.

    If `extends_models` is true, the message of a pydantic model ends with additional fields, such as the list of its
    unset fields. The module `protobuf/model_fields.py` defines them.

    Attributes:
        file: The descriptor.
        comments: The docstrings of services, messages, enums and methods (``Service.Method``), by protobuf name.
        errors: The full message names of the declared errors.
        required: The fields that have no default, as ``Message.field``.
        imported: The files of the ``_pb2`` classes that the services use, by name. Each follows its imports.
        redefined: The imported file that also defines a service, by the service's name.
    """

    def __init__(self, name: str, services: Iterable[str], *, extends_models: bool = False) -> None:
        self._extends_models = extends_models
        parts = [service.rpartition(".") for service in services]
        self.file = FileDescriptorProto(name=name, package=parts[0][0] or None, syntax="proto3")
        self.comments: dict[str, str] = {}
        self.errors: dict[type[Exception], str] = {}
        self.required: set[str] = set()
        self.imported: dict[str, FileDescriptorProto] = {}
        self.redefined: dict[str, str] = {}
        self._prefix = f".{self.file.package}." if self.file.package else "."
        self._taken = {service for _, _, service in parts}
        self._forms = Forms()
        self._defined: dict[tuple[Form, Lock, str], str] = {}
        self._lock = Lock(None)
        self._service = ""

    def add(self, methods: Sequence[MethodSpec], lock: Lock, doc: str = "") -> None:
        """Add a service. Methods that pass objects by reference are only mentioned in its comment.

        Raises InterfaceError if protobuf cannot represent the service, or if the lock is out of date.
        """
        self._lock, self._service = lock, methods[0].service.rpartition(".")[2]
        service = self.file.service.add(name=self._service)
        included = available(methods)
        self._import_pb2_files(included)
        if omitted := [method for method in methods if method not in included]:
            names = ", ".join(method.name for method in omitted)
            doc = f"{doc}\n\nMethods that pass objects by reference are not available over gRPC: {names}".strip()
        self.comments[service.name] = doc
        for method in included:
            name = pascal_case(method.name)
            try:
                if not _IDENTIFIER.fullmatch(name) or not method.name.isascii():
                    raise InterfaceError(
                        "protobuf requires an ASCII name; set one with @rpcfw.method(name=...)"
                    )
                if any(other.name == name for other in service.method):
                    raise InterfaceError(f"another method also has the gRPC name {name}; rename one of them")
                service.method.add(name=name, **self._signature(method, name))
            except InterfaceError as error:
                raise InterfaceError(f"{method.path}: {error}") from None
            raises = f"Errors: {', '.join(each.__name__ for each in method.raises)}" if method.raises else ""
            self.comments[f"{service.name}.{name}"] = f"{method.doc}\n\n{raises}".strip()

    def _import_pb2_files(self, methods: Sequence[MethodSpec]) -> None:
        """Add the files of the ``_pb2`` classes that some methods use, and avoid the names in them."""
        for name, data in files_of(imported_messages(methods)).items():
            self.imported.setdefault(name, FileDescriptorProto.FromString(data))
        own = {service.name for service in self.file.service}
        for file in (each for each in self.imported.values() if each.package == self.file.package):
            values = [value for enum in file.enum_type for value in enum.value]
            named: list[Any] = [*file.message_type, *file.enum_type, *file.service, *values]
            self._taken.update(each.name for each in named)
            # A pool rejects duplicate names, so the Python interface replaces the imported service of the same name.
            for service in [each for each in file.service if each.name in own]:
                self.redefined[service.name] = file.name
                file.service.remove(service)
        while self.file.name in self.imported:
            self.file.name = f"{self.file.name.removesuffix('.proto')}_services.proto"

    def _signature(self, method: MethodSpec, name: str) -> dict[str, Any]:
        """Define the messages of a method, and return the fields of its `MethodDescriptorProto`."""
        self._lock.use("methods", method.path)
        for error in method.raises:
            # Remove the leading dot of the type's absolute name.
            self.errors[error] = self._type(self._forms.error(error), f"{method.path} errors", "")[1:]
        parameters = self._forms.arguments(each for each in method.parameters if not each.is_stream)
        parameters.members += self._forms.item(method).members
        # If the only parameter is a ``_pb2`` class, that class is the request. Otherwise, each parameter is a field.
        request = self._forms.request(method) or parameters
        result = self._forms.result(method)
        input_type = self._type(request, f"{method.path} request", f"{name}Request")
        output_type = self._type(result, f"{method.path} response", f"{name}Response")
        if not result.name and any(member.is_nullable for member in result.members):
            # An absent value is read as None, so the other version may return nothing.
            self.required.discard(f"{output_type.removeprefix(self._prefix)}.value")
        return {
            "input_type": input_type,
            "output_type": output_type,
            # None leaves a flag out of the descriptor, whereas False would be stored.
            "client_streaming": method.kind.streams_in or None,
            "server_streaming": method.kind.streams_out or None,
        }

    def _type(self, form: Form, key: str, name: str) -> str:
        """Return the protobuf type of a form, and define it if needed.

        An anonymous type is named after the place where it is used: `key` in the lock file, and `name` in the file.
        """
        if form.kind in _SCALARS:
            return _SCALARS[form.kind]
        if form.kind in _WELL_KNOWN:
            return self._import_well_known(*_WELL_KNOWN[form.kind])
        if form.kind == "message":
            if (file := form.cls.DESCRIPTOR.file.name) not in self.file.dependency:
                self.file.dependency.append(file)
            return f".{form.name}"
        if form.name:
            key = self._stored_label(form, key)
        # A class is defined once per lock file and key, because each may number its fields differently.
        identity = (form, self._lock, key)
        if identity not in self._defined:
            name = self._reserve_name(pascal_case(form.name) or name)
            self._defined[identity] = self._prefix + name
            self.comments[name] = form.doc
            define = self._enum if form.kind == "enum" else self._message
            define(form, key, name)
        return self._defined[identity]

    def _stored_label(self, form: Form, place: str) -> str:
        """Return the name that the lock file has for the type at a place."""
        if form.name and form.kind != "message":
            return self._lock.key(place, form.name, form.declared or form.cls)
        return _label(form)

    def _import_well_known(self, message: str, file: str) -> str:
        if f"google/protobuf/{file}.proto" not in self.file.dependency:
            self.file.dependency.append(f"google/protobuf/{file}.proto")
        return f".google.protobuf.{message}"

    def _reserve_name(self, name: str) -> str:
        """Return a name that is not yet used in the package, and mark it as used."""
        if name in self._taken or not _IDENTIFIER.fullmatch(name):
            name = self._service + name
        unique = name
        count = 1
        while unique in self._taken:
            count += 1
            unique = f"{name}{count}"
        self._taken.add(unique)
        return unique

    def _enum(self, form: Form, key: str, name: str) -> None:
        numbers, unused = self._lock.numbers(key, [repr(value) for value in form.choices.values()])
        # The end of a reserved range is inclusive in an enum, but exclusive in a message.
        enum = self.file.enum_type.add(name=name, reserved_range=[{"start": n, "end": n} for n in unused])
        seen: set[str] = set()
        for choice, number in [("UNSPECIFIED", 0), *zip(form.choices, numbers, strict=True)]:
            label = snake_case(choice)
            # protobuf rejects values whose names differ only in case or underscores.
            if not label or label.replace("_", "") in seen:
                label = f"{label}_value_{number}".lstrip("_")
            seen.add(label.replace("_", ""))
            enum.value.add(name=self._reserve_name(f"{snake_case(name)}_{label}".upper()), number=number)

    def _message(self, form: Form, key: str, name: str) -> None:
        message = self.file.message_type.add(name=name)
        members = form.members if form.kind == "record" else [RecordField("values", form)]
        if form.kind == "union":
            message.oneof_decl.add(name="kind")
            members = self._union_fields(form, key)
            for member in members:
                if (
                    member.form.name and member.form.kind != "message"
                ):  # a ``_pb2`` class is not in the lock file
                    label = self._stored_label(member.form, f"{key}.{member.name}")
                    self._lock.use(key, label)  # so that `rpcfw gen` can detect a renamed class
        entries = []
        for member in members:
            if not _IDENTIFIER.fullmatch(member.name):
                raise InterfaceError(
                    f"{key} has the field {member.name!r}, but protobuf requires an ASCII identifier"
                )
            entries.append(f"{self._field(message, member, key)} {member.name}")
            field = message.field[-1]
            if member.is_required:
                self.required.add(f"{name}.{member.name}")
            if form.kind == "union":
                field.oneof_index = 0
            elif member.needs_presence:
                field.proto3_optional, field.oneof_index = True, len(message.oneof_decl)
                # An optional field needs a oneof of its own, whose name must not collide with that of a field.
                prefix = "X_" if member.name.startswith("_") else "_"
                message.oneof_decl.add(name=prefix + member.name)
        numbers, unused = self._lock.numbers(key, entries)
        for field, number in zip(message.field, numbers, strict=True):
            field.number = number
        for number in unused:
            message.reserved_range.add(start=number, end=number + 1)
        if self._extends_models and form.shape.class_kind == "model":
            self._add_model_fields(message, form)

    def _union_fields(self, union: Form, key: str) -> list[RecordField]:
        """Return the fields of a union. Classes with the same name keep the fields that the lock file has for them."""
        fields = _alternatives(union)
        if union.part_names:
            return fields  # every protocol identifies the members of an untagged union by name and order
        traits = _unique_traits(fields)
        names: dict[str, str] = {}  # the final name of each field, by its name in declaration order
        for trait, default in traits.items():
            stored = self._lock.union_field(f"{key} {trait}", default)
            if stored and stored not in names.values():
                names.setdefault(default, stored)
        unrecorded = [field for field in fields if field.name not in names]
        names |= {field.name: field.name for field in unrecorded if field.name not in names.values()}
        for field in unrecorded:
            if field.name not in names:
                names[field.name] = _field_name(_label(field.form), taken=[*names.values()])
        for trait, default in traits.items():
            self._lock.current_union_fields[f"{key} {trait}"] = names[default]
        return [dataclasses.replace(field, name=names[field.name]) for field in fields]

    def _add_model_fields(self, message: DescriptorProto, model: Form) -> None:
        lists = [model_fields.SET, model_fields.UNSET, model_fields.REPLY_UNSET, model_fields.ZERO]
        if model.is_table:
            lists += [model_fields.NULL_COLUMNS, model_fields.ABSENT_COLUMNS]
        for name, number in lists:
            field = _add_field(message, name, "uint32")
            field.number = number
            field.label = FieldDescriptorProto.LABEL_REPEATED
        if model.shape.allows_extra:
            name, number = model_fields.EXTRA
            _add_field(message, name, self._import_well_known("Struct", "struct")).number = number

    def _field(self, message: DescriptorProto, member: RecordField, owner: str) -> str:
        """Add a field without a number to a message, and return its type as it appears in the lock file."""
        form = member.form
        suffix = pascal_case(member.name)
        key = f"{owner}.{member.name}"
        name = message.name + suffix
        if member.needs_presence or form.kind not in ("list", "map"):
            _add_field(message, member.name, self._type(form, key, name))
            return self._stored_label(form, key)
        item = self._type(form.parts[-1], f"{key}[]", f"{name}Item")
        item_label = self._stored_label(form.parts[-1], f"{key}[]")
        if form.kind == "list":
            _add_field(message, member.name, item).label = FieldDescriptorProto.LABEL_REPEATED
            return f"repeated {item_label}"
        # A map is a repeated message with a key and a value, and protobuf prescribes that message's name.
        entry_name = "".join(word[:1].upper() + word[1:] for word in member.name.split("_")) + "Entry"
        entry = message.nested_type.add(name=entry_name, options={"map_entry": True})
        _add_field(entry, "key", key_type(form.parts[0])).number = 1
        _add_field(entry, "value", item).number = 2
        entry_type = f"{self._prefix}{message.name}.{entry.name}"
        _add_field(message, member.name, entry_type).label = FieldDescriptorProto.LABEL_REPEATED
        return f"map {key_type(form.parts[0])} to {item_label}"


def _add_field(message: DescriptorProto, name: str, type_name: str) -> FieldDescriptorProto:
    field = message.field.add(name=name, label=FieldDescriptorProto.LABEL_OPTIONAL)
    if type_name.startswith("."):
        field.type_name = type_name  # the descriptor pool determines whether it is a message or an enum
    else:
        field.type = FieldDescriptorProto.Type.Value(f"TYPE_{type_name.upper()}")
    return field


def _label(form: Form) -> str:
    """Return a name for a type that changes if the wire format of the type changes."""
    if form.kind in _WELL_KNOWN:
        return _WELL_KNOWN[form.kind][0]
    return _SCALARS.get(form.kind) or form.name or ("tuple" if form.kind == "record" else form.kind)


def _alternatives(union: Form) -> list[RecordField]:
    """Return a field for each member of a union other than None, which is sent as an empty message."""
    fields: list[RecordField] = []
    for member_name, part in union.alternatives:
        if member_name:
            name = _field_name(member_name, taken=[field.name for field in fields])
        else:
            name = f"{snake_case(_label(part))}_value"
            if count := sum(field.name.startswith(name) for field in fields):
                name = f"{name}_{count + 1}"
        fields.append(RecordField(name, part, needs_presence=True))
    return fields


def _unique_traits(fields: Sequence[RecordField]) -> dict[str, str]:
    """Map each tag or module that identifies one class in a union to the field of that class. Tags come first."""
    classes = {field.name: field.form for field in fields if field.form.name and field.form.kind != "message"}
    traits = [(f"{form.name} with {tag}", name) for name, form in classes.items() for tag in _tags(form)]
    traits += [(f"{form.name} from {form.cls.__module__}", name) for name, form in classes.items()]
    counts = collections.Counter(trait for trait, _ in traits)
    return {trait: name for trait, name in traits if counts[trait] == 1}


def _tags(form: Form) -> list[str]:
    """Return the fields of a class that have only one possible value, such as ``kind='card'``."""
    if form.shape.tag:
        name, value = form.shape.tag
        return [f"{name}={value!r}"]
    constants = [member for member in form.members if len(member.form.choices) == 1]
    return [f"{member.name}={choice}" for member in constants for choice in member.form.choices]


def _field_name(member_name: str, taken: Sequence[str]) -> str:
    """Return the field for a member of an untagged union, such as ``list_str_value`` for ``list[str]``."""
    spellings = {name.replace("_", "") for name in taken}  # names must also differ in JSON
    stem = f"{snake_case(member_name)}_value"
    name = stem
    count = 1
    while name.replace("_", "") in spellings:
        count += 1
        name = f"{stem}_{count}"
    return name
