"""Decides whether a value arrived unchanged, and whether its validators and serializers ran once."""

from __future__ import annotations

import collections
import dataclasses
import json
import re
from datetime import datetime, time
from decimal import Decimal

from pydantic import SecretStr, TypeAdapter

from tests.values.differences import permitted_change
from tests.values.json_values import PARSERS, layout, read_leaf, write_request
from tests.values.prelude import SERIALS
from tests.values.programs import Example
from tests.values.shapes import MODELS, PYDANTIC, RECORDS, SETS, Place


@dataclasses.dataclass
class Trip:
    """One call: an example in one position over one protocol, and the findings about it."""

    example: Example
    protocol: str
    position: str
    faults: list[tuple[str, str]] = dataclasses.field(default_factory=list)  # kind and detail
    differences: set[str] = dataclasses.field(default_factory=set)
    field_kinds: set[str] = dataclasses.field(default_factory=set)
    outcome: str = "arrived"
    reason: str = ""  # of a rejection
    request: str = ""  # the JSON body
    via: str = ""  # the protocol that carries the JSON, if it is not plain HTTP

    @property
    def is_request(self):
        return self.position in ("argument", "upload")

    @property
    def reveals_secrets(self):
        return self.is_request or self.position == "record"

    @property
    def is_json_request(self):
        return self.is_request and self.protocol == "JSON"

    def fail(self, kind, detail):
        self.faults.append((kind, detail))

    def changed(self, kind, place, got):
        if name := permitted_change(self, place, got):
            self.differences.add(name)
        else:
            self.fail(kind, f"payload{place.path}: sent {_exact(place.value)}, received {_exact(got)}")


def compare(trip, place, got):
    """Compare a received object with the expected one, at every depth."""
    shape, value = place.shape, place.value
    if shape.is_leaf:
        return _compare_leaf(trip, place, got)
    if shape.kind == "hooked" or (shape.kind == "optional" and value is not None and got is not None):
        return compare(trip, place.children()[""], got)
    if shape.kind == "untagged":
        return _compare_member(trip, place, got)
    if not _has_same_type(place, got):
        return trip.changed(f"{shape.kind} arrives as another type", place, got)
    if shape.has_key_union and trip.is_json_request:
        is_omitted_default = place.is_optional and value.keys() == got.keys()
        if not is_omitted_default:
            place = _with_parsed_keys(trip, place)
    expected, received = place.children(), place._replace(value=got).children()
    if expected.keys() != received.keys():
        return trip.changed(
            f"{shape.kind} has other {'extra fields' if shape.kind in MODELS else 'items'}", place, got
        )
    if shape.kind == "dict" and [*expected] != [*received]:
        trip.changed("dict has another order", place._replace(value=dict.fromkeys(value)), dict.fromkeys(got))
    if shape.kind in MODELS:
        _compare_set_fields(trip, place, got)
    if "password" in getattr(got, "__dict__", ()):
        trip.fail("an undeclared field arrives", f"payload{place.path}.password")
    for step, child in expected.items():
        compare(trip, child, received[step].value)
    return None


def _has_same_type(place, got):
    shape = place.shape
    if shape.kind == "union":
        shape = shape.member_for(place.value) or shape
    if shape.kind == "iterable":
        return shape.describes(got)
    return type(got) is type(place.value)


def _with_parsed_keys(trip, place):
    """Return a dict with the keys that pydantic reads from its JSON, in which every key is a string."""
    declared = eval(f"dict[{place.shape.items[0].text}, None]", vars(trip.example.program.module))
    text = json.dumps(dict.fromkeys(layout(place, is_request=True)))
    keys = TypeAdapter(declared).validate_json(text)
    return place._replace(value=dict(zip(keys, place.value.values(), strict=True)))


def _compare_set_fields(trip, place, got):
    """Check which fields of a model are set. In a response, an excluded field must have its default."""
    omitted = [field for field in place.shape.fields if field.is_excluded and place.is_response]
    sent = set(place.value.model_fields_set)
    arrived = set(got.model_fields_set)
    for field in omitted:
        if place.is_optional and field.name in sent & arrived:
            continue  # the whole model is the receiver's own default
        sent.discard(field.name)
        text = repr(getattr(got, field.name))
        if _without_serials(text) != _without_serials(field.default_repr):
            trip.fail("an excluded field arrives", f"payload{place.path}.{field.name}: {text}")
    if place.in_iterable and not trip.is_json_request:
        # An unset field whose value has to be sent counts as set in an `Iterable`.
        arrived -= {field.name for field in place.shape.fields if _is_sent_if_unset(field)} - sent
    if sent != arrived:
        kind = "an unset field arrives as set" if arrived - sent else "a set field arrives as unset"
        trip.fail(kind, f"payload{place.path}: sent {sorted(sent)}, received {sorted(arrived)}")


def _is_sent_if_unset(field):
    return field.presence in ("factory", "varying")


def _without_serials(text):
    return re.sub(r"\d+", lambda number: "serial" if int(number[0]) in SERIALS else number[0], text)


def _compare_member(trip, place, got):
    """Compare the values of an untagged union. If pydantic selects another member, it must have the same data."""
    member = place.shape.member_for(got)
    if member is place.shape.member_for(place.value):
        return compare(trip, place.children()[""], got)
    if member and trip.is_json_request and _has_same_json(trip, place, member, got):
        return trip.differences.add("json-untagged")
    if member and place.is_unnamed and not trip.is_json_request:
        return trip.differences.add("unnamed-member")
    return trip.changed("a union arrives as another member", place, got)


def _has_same_json(trip, place, member, got):
    """Return whether the JSON of a value is also a notation for `got`, as a date is for a datetime at midnight."""
    sent = write_request(place)
    if member.contains(*RECORDS):
        return json.loads(sent) == json.loads(write_request(place._replace(value=got)))
    declared = eval(member.text, vars(trip.example.program.module))
    return TypeAdapter(declared).validate_json(sent) == got


def compare_json(trip, place, data):
    """Compare a parsed JSON response with the expected object, at every depth."""
    if place.shape.is_leaf:
        if place.shape.kind == "Decimal" and type(data) is not str:  # even if the sender has stored a number
            return trip.fail("a Decimal is not written as a string", f"payload{place.path}: {data!r}")
        return _compare_leaf(trip, place, read_leaf(place, data))
    if place.shape.kind in MODELS and len(place.value.model_fields_set) < len(place.shape.fields):
        trip.differences.add("json-set-fields")
    expected = layout(place, is_request=False)
    if isinstance(expected, Place):
        return compare_json(trip, expected, data)
    if "omit_defaults=True" in place.shape.options and isinstance(data, dict):
        expected = {key: part for key, part in expected.items() if key in data or not _is_default(part)}
    if isinstance(expected, dict) and isinstance(data, dict) and expected.keys() == data.keys():
        if place.shape.kind == "dict" and [*expected] != [*data]:
            trip.changed("dict has another order", place, data)
        pairs = [(part, data[key]) for key, part in expected.items()]
    elif isinstance(expected, list) and isinstance(data, list) and len(expected) == len(data):
        if place.shape.kind in SETS:
            data = sorted(data, key=lambda item: repr(read_leaf(expected[0], item)))
        pairs = zip(expected, data, strict=True)
    else:
        pairs = [(expected, data)]
    for part, item in pairs:
        if isinstance(part, Place):
            compare_json(trip, part, item)
        elif part != item:
            trip.changed(f"{place.shape.kind} has other items", place, data)
    return None


def _is_default(part):
    return isinstance(part, Place) and repr(part.value) == part.field.default_repr


def _compare_leaf(trip, place, got):
    value, kind = place.value, place.shape.kind
    if kind == "int" and value in SERIALS and (trip.is_json_request or trip.example.form != "instance"):
        value = got if type(got) is int and got in SERIALS else value  # the factory has run again
    if kind == "Decimal" and type(value) is int and type(got) is Decimal:  # a default of 0
        value = Decimal(value)
    if kind == "SecretStr" and value and value == got and not (trip.reveals_secrets or place.is_optional):
        trip.fail("a secret is not masked", f"payload{place.path}")
    if type(value) is not type(got):
        trip.changed(f"{kind} arrives as {type(got).__name__}", place, got)
    elif _exact(value) != _exact(got):
        trip.changed(f"{kind} changes", place, got)


def _exact(value):
    """Return text that differs whenever two values do: in digits, sign, offset or order."""
    if isinstance(value, SecretStr):
        return f"SecretStr({value.get_secret_value()!r})"
    return value.isoformat() if isinstance(value, datetime | time) else repr(value)


def check_hooks(trip, root, calls):
    """Check how often each validator and serializer ran on each side, and what it received."""
    sender, receiver = ("client", "server") if trip.is_request else ("server", "client")
    counts = collections.Counter((side, name) for side, name, _ in calls)
    places = collections.defaultdict(list, {name: [] for _, name, _ in calls})
    for place in root.walk():
        for name in place.shape.hooks:
            places[name].append(place)
    in_members, repeated = _hooks_in_untagged_unions(trip, root)
    in_excluded = {name for field in root.shape.excluded_fields() for name in field.shape.all_hooks()}
    for name, found in places.items():
        if name in repeated or (name in in_members and not found):  # another member may be tried
            found.clear()
            continue
        least, most = sum(not place.is_optional for place in found), len(found)
        if name.startswith("serializer"):
            role, bounds = "serializer", {sender: (least, most)}
            if not any(place.is_optional for place in root.walk()):  # a receiver may serialize a default
                bounds[receiver] = 0, 0
        else:
            role = "validator"
            bounds = {receiver: (least, sum(not place.is_unset for place in found))}
            if trip.example.form == "instance" or name not in in_members:
                # An object of another class may be read twice: by its attributes, and then as data.
                bounds[sender] = 0, most * {"instance": 0, "other class": 2}.get(trip.example.form, 1)
            if (
                name in in_members and root.shape.has_input_validator_outside_models
            ):  # the defaults of the member are validated
                bounds[receiver] = least, most
        if name in in_excluded and (root.is_response or role == "serializer"):
            bounds.pop(
                sender, None
            )  # pydantic validates an excluded field of a stand-in, and never serializes it
        for side, (low, high) in bounds.items():
            if not low <= counts[side, name] <= high and (trip.protocol, side) != ("JSON", "client"):
                amount = "too rarely" if counts[side, name] < low else "too often"
                if role == "validator" and side == receiver and high < counts[side, name] <= most:
                    amount = "for an unset field"
                in_model = any(place.in_model or place.shape.kind in PYDANTIC for place in found)
                where = "in a model" if in_model else "outside a model"
                trip.fail(
                    f"a {role} {where} runs {amount} on the {'sender' if side == sender else 'receiver'}",
                    f"{name} ran {counts[side, name]} times instead of {low} to {high}",
                )
    for side, name, given in calls:
        if places[name] and (side == receiver or name.startswith("serializer")):
            _check_input(trip, name, places[name], given)


def _hooks_in_untagged_unions(trip, root):
    """Return the validators in the members of untagged unions, and the validators that pydantic may repeat."""
    parts = [part for union in root.shape.parts() if union.kind == "untagged" for part in union.parts()]
    names = {name for part in parts for name in part.hooks}
    strict = [
        part
        for part in root.shape.parts()
        if part.kind == "pydantic dataclass" and "strict=True" in part.options
    ]
    always = {name for part in strict for name in part.hooks}
    if trip.is_json_request or any(place.is_unnamed for place in root.walk()):  # it tries every member
        return names, names | always
    # It passes an instance to the model validators of all members, and a twin may read its attributes.
    twins = [
        part for part in parts if part.name.startswith("Twin") and "from_attributes=True" in part.options
    ]
    repeated = [part for part in parts if part.kind in PYDANTIC] + [
        part for twin in twins for part in twin.parts()
    ]
    # The item validator of `list[str]` also receives the enum members of another list.
    with_enums = [part for part in parts if "lists" in part.options and part.contains("Role", "Level")]
    repeated += [part for union in with_enums for part in union.parts()]
    return names, always | {name for part in repeated for name in part.hooks}


def _check_input(trip, name, places, given):
    shape = places[0].shape.unhooked
    if not name.startswith(("before", "wrap")):
        may_vary = not shape.is_leaf or shape.kind in ("Any", "Decimal")
        is_right = may_vary or type(given) in {type(place.value) for place in places}
    elif shape.kind in ("model", "pydantic dataclass") and isinstance(given, dict):
        keys = {key for field in shape.fields for key in (field.name, field.read_as)}
        is_right = given.keys() <= keys | {"extra1"}
    elif trip.is_json_request and shape.kind in PARSERS.keys() - {"Decimal"}:
        is_right = type(given) is str
    else:
        is_container = trip.is_json_request and shape.fields and shape.kind != "root model"
        is_right = not is_container or isinstance(given, dict | list)
    if not is_right:
        trip.fail(
            f"a {name.rstrip('0123456789')} hook does not receive the real input",
            f"{name} received {given!r}",
        )


def with_decimal_text(theirs, ours):
    """Return FastAPI's JSON with a string for the number 0 in a `Decimal` field, as rpcfw writes it."""
    if isinstance(theirs, dict) and isinstance(ours, dict):
        return {key: with_decimal_text(part, ours.get(key)) for key, part in theirs.items()}
    if isinstance(theirs, list) and isinstance(ours, list) and len(theirs) == len(ours):
        return [*map(with_decimal_text, theirs, ours, strict=False)]
    return ours if (repr(theirs), ours) == ("0", "0") else theirs


def comparable(data, *, has_sets):
    """Return JSON text without the details that vary between two conversions of one value."""

    def clean(part):
        if isinstance(part, dict):
            return {key: clean(item) for key, item in part.items()}
        if isinstance(part, list):
            return sorted(map(clean, part), key=repr) if has_sets else [*map(clean, part)]
        return "serial" if type(part) is int and part in SERIALS else part

    return json.dumps(clean(data), sort_keys=True)
