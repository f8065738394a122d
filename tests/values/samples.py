"""Generates the source text of a value, both as declared instances and in the form that the sender passes."""

from __future__ import annotations

import dataclasses
import random

from tests.values.shapes import PYDANTIC, RECORDS, SETS, UNIONS

# The ordinary values of each leaf type.
LEAVES = {
    "bool": ["False", "True"],
    "int": ["0", "2", "-7", "20000", "2**53 + 1", "-2**63"],
    "float": ["0.0", "-0.0", "2.0", "0.1", "1e300"],
    "str": ["''", "'tea'", "'2.0'", r"'é\n\x00😀'", "str(UUID(int=5))"],
    "bytes": ["b''", "b'tea'", "b'aGk='"],
    "Decimal": [f"Decimal('{text}')" for text in ("0", "2.0", "3.50", "1.000000000000000001", "-1E+30")],
    "UUID": ["UUID(int=0)", "UUID(int=2**127 + 5)"],
    "date": ["date(2026, 5, 1)", "date.min", "date.max"],
    "time": ["time(0)", "time(9, 30)", "time.max", "time(9, 30, tzinfo=timezone(timedelta(hours=2)))"],
    "datetime": [
        "datetime(1970, 1, 1, tzinfo=UTC)",
        "datetime(2026, 5, 1, 23, 59, 59, 999999, UTC)",
        "datetime(1969, 5, 1, 12, 0, 0, 1, UTC)",
        "datetime(9000, 5, 1, 23, 59, 59, 999999, UTC)",
        "datetime(2026, 5, 1, 12, tzinfo=timezone(timedelta(hours=5, minutes=30)))",
    ],
    "timedelta": ["timedelta(0)", "timedelta(400, 5, 1)", "timedelta(microseconds=-1)"],
    "Role": ["Role.GUEST", "Role.ADMIN"],
    "Level": ["Level.NONE", "Level.HIGH"],
    "Access": ["Access.READ", "Access.READ | Access.WRITE"],
    "Literal['a', 'b']": ["'a'", "'b'"],
    "Literal[0, 5]": ["0", "5"],
    "Literal[Kind.CARD]": ["Kind.CARD"],
    "Literal[Level.LOW, Level.HIGH]": ["Level.LOW", "Level.HIGH"],
    "SecretStr": ["SecretStr('')", "SecretStr('hunter2')"],
    "Base64Bytes": ["b''", "b'hi'", "b'aGk='"],
    "HttpUrl": ["HttpUrl('https://example.org/a?b=1')", "HttpUrl('http://example.org')"],
    "Any": ["None", "True", "0", "1.5", "2.0", "'tea'", "[]", "[1, 'a', None]", "{'z': {}, 'a': None}"],
}
# Values that some protocol cannot carry. They are rare, and are never defaults or keys.
EXTREMES = {
    "int": ["2**63", "2**64 - 1", "2**64"],
    "float": ["float('nan')", "float('-inf')"],
    "bytes": [r"b'\xff\x00'"],
    "Decimal": ["Decimal('NaN')"],
    "datetime": ["datetime(2026, 5, 1, 12)", "datetime(2026, 5, 1, 23, 59, 59, 999999)"],
    "timedelta": ["timedelta(4_000_000)"],
    "Any": ["2**60", "b'tea'", "(1, 2)", "Decimal('1.50')"],
}
ENCODED = {"b''": "b''", "b'hi'": "b'aGk='", "b'aGk='": "b'YUdrPQ=='"}
BRACKETS = {"list": "[{}]", "tuple": "tuple([{}])", "set": "set([{}])", "frozenset": "frozenset([{}])"}
BRACKETS["iterable"] = BRACKETS["list"]
FORMS = ("subclass", "bare generic", "dict", "row", "other class", "unrelated")
STAND_INS = ("dict", "row", "other class")


@dataclasses.dataclass(frozen=True)
class Sampler:
    rng: random.Random
    form: str = "instance"
    subclasses: dict[str, str] = dataclasses.field(default_factory=dict)  # the definitions that a value needs
    is_ordinary: bool = False
    is_validated: bool = False  # a model's constructor receives the value
    needs_instance: bool = False  # a dict or a row would be ambiguous here, or invalid for pydantic
    depth: int = 0

    def draw(self, shape):
        """Return the source of a value, and the source of the same value in the sender's form."""
        rng, kind = self.rng, shape.kind
        if shape.is_leaf:
            return self._leaf(kind)
        if kind in RECORDS:
            return self._record(shape)
        if kind == "optional" and (self.depth > 3 or rng.random() < 0.35):
            return "None", "None"
        if kind in ("optional", "hooked"):
            return self.draw(shape.items[0])
        if kind == "key union":
            return self.draw(rng.choice(shape.items))
        if kind in UNIONS:
            member = rng.choice(shape.items)
            needs_instance = (
                self.needs_instance or "distinct" not in shape.options or self.form == "unrelated"
            )
            declared, passed = dataclasses.replace(self, needs_instance=needs_instance).draw(member)
            return declared, passed if member.contains(*RECORDS) else declared  # the int 0 is no Decimal here
        if kind == "pair":
            return _joined("({})", [self.draw(item) for item in shape.items])
        count = 0 if self.depth > 3 else rng.choice([0, 1, 1, 2, 3])
        keys = dataclasses.replace(self, is_ordinary=True)
        if kind == "dict":
            entries = {keys.draw(shape.items[0])[0]: None for _ in range(count)}
            pairs = [[f"{key}: {text}" for text in self.draw(shape.items[1])] for key in entries]
            return _joined("{{{}}}", pairs)
        # In an `Iterable`, an invalid Decimal would not be rejected until it is read.
        is_ordinary = kind in SETS or (kind == "iterable" and shape.contains("Decimal"))
        inner = keys if is_ordinary else self
        return _joined(BRACKETS[kind], [inner.draw(shape.items[0]) for _ in range(count)])

    def _leaf(self, kind):
        if kind == "None":
            return "None", "None"
        is_extreme = kind in EXTREMES and not self.is_ordinary and self.rng.random() < 0.12
        text = self.rng.choice(EXTREMES[kind] if is_extreme else LEAVES.get(kind) or [kind[8:-1]])
        if self.is_validated:
            text = ENCODED[text] if kind == "Base64Bytes" else text.replace("'NaN'", "'1'")
        elif text == "Decimal('0')" and not self.is_ordinary:
            return text, "0"
        return text, text

    def _record(self, shape):
        rng, is_model = self.rng, shape.kind in PYDANTIC
        validates = is_model and shape.kind != "table"
        form = self.form if self.form in forms_of(shape) and rng.random() < 0.8 else "instance"
        if self.needs_instance and form in (*STAND_INS, "unrelated"):
            form = "instance"
        if self.is_validated and form == "bare generic":  # the outer constructor would convert it
            form = "instance"
        inner = dataclasses.replace(
            self,
            depth=self.depth + 1,
            is_validated=validates or (self.is_validated and shape.kind in ("typed dict", "named tuple")),
            needs_instance=self.needs_instance
            or (is_model and (form not in STAND_INS or "strict=True" in shape.options)),
        )
        # A model's constructor would validate the defaults of a NamedTuple, too.
        share = 1 if shape.kind == "named tuple" and self.is_validated else 0.5
        fields = [field for field in shape.fields if field.presence == "required" or rng.random() < share]
        values = [inner.draw(field.shape) for field in fields]
        # A constructor takes a model's aliases. A dict has the keys that pydantic or msgspec would read.
        by_alias = is_model and "populate_by_name=True" not in shape.options
        names = [field.read_as if by_alias else field.name for field in fields]
        keys = [field.read_as for field in fields] if shape.kind == "struct" else names
        if 'extra="allow"' in shape.options and form not in ("row", "other class") and rng.random() < 0.6:
            names, keys = [*names, "extra1"], [*keys, "extra1"]
            values.append([rng.choice(LEAVES["Any"])] * 2)
        declared, passed = (
            [f"{name}={texts[index]}" for name, texts in zip(names, values, strict=True)] for index in (0, 1)
        )
        constructor = "dict" if shape.kind == "typed dict" else shape.text if is_model else shape.name
        senders = {"bare generic": shape.name, "row": "Row", "dict": "dict", "other class": "other_class"}
        sender = senders.get(form, constructor)
        if form == "other class":
            passed = [f"{field.name}={texts[1]}" for field, texts in zip(fields, values, strict=True)]
        if form == "dict":
            passed = [f"{key}={texts[1]}" for key, texts in zip(keys, values, strict=True)]
        elif form == "subclass":
            sender = self._subclass(shape)
        elif form == "unrelated":
            sender, passed = "Unrelated", []
        elif form in ("row", "other class") and not passed:  # it would be an unrelated object
            sender = constructor
        if form in ("row", "other class", "subclass") and passed:
            passed.append("password='hash'")
        return f"{constructor}({', '.join(declared)})", f"{sender}({', '.join(passed)})"

    def _subclass(self, shape):
        name = f"Stored{shape.name}"
        frozen = "frozen=True, " * ("frozen=True" in shape.options)
        decorator = f"@{shape.kind.replace(' ', '_')}({frozen}kw_only=True)\n" * shape.kind.endswith(
            "dataclass"
        )
        self.subclasses[name] = f"{decorator}class {name}({shape.text}):\n    password: str = ''\n"
        return name


def forms_of(shape):
    """Return the forms that a sender may pass instead of an instance of a class."""
    if shape.kind not in ("dataclass", "model", "struct", "pydantic dataclass", "table"):
        return ["unrelated"] if shape.kind in ("typed dict", "named tuple") else []
    forms = ["unrelated"] if shape.kind == "table" else ["subclass", "unrelated"]
    if not shape.contains("Base64Bytes"):  # outside an instance, its bytes could be encoded or decoded
        forms += ["dict"] * ("array_like=True" not in shape.options)
        forms += ["row"] * ("from_attributes=True" in shape.options or shape.kind == "table")
        forms += ["other class"]
        forms += ["bare generic"] * (shape.kind == "model" and shape.name != shape.text)
    return forms


def _joined(template, pairs):
    return tuple(template.format(", ".join(pair[index] for pair in pairs)) for index in (0, 1))
