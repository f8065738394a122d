"""A generated interface, and the source of its module and of an implementation that records its calls."""

from dataclasses import dataclass

from tests.codegen.evolution.shapes import Enumeration, Error, Record, Reference, Shape, Slot, Variable

IMPORTS = """\
import dataclasses, enum
from collections.abc import AsyncIterator
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Annotated, Generic, Literal, Optional, Protocol, TypeVar
from uuid import UUID

import msgspec, pydantic, rpcfw
from annotated_types import Interval, Len
from msgspec import Meta, Struct
from pydantic import BaseModel, Field, StringConstraints
from tests.codegen.evolution.meaning import Box, unboxed

T = TypeVar("T")
U = TypeVar("U")"""


@dataclass(eq=False)
class Method(Shape):
    name: str
    slots: list[Slot]
    result: Slot
    streams: bool = False
    keyword_only: bool = False
    error: Error | None = None

    def parts(self):
        errors = [self.error] if self.error else []
        return [*self.slots, self.result, *errors]

    def has_references(self):
        return any(isinstance(shape, Reference) for shape in self.walk())

    def positional(self):
        """Return the parameters before the `*`, which Python needs if a required one follows a default."""
        found = []
        for slot in self.slots:
            if self.keyword_only or (found and found[-1].default and not slot.default):
                break
            found.append(slot)
        return found

    def declaration(self):
        head = self._head(annotated=True)
        marker = f"    @rpcfw.method(raises=[{self.error.name}])\n" if self.error else ""
        if self.streams:
            return f"{marker}    {head} -> AsyncIterator[{self.result.annotation()}]: ..."
        return f"{marker}    async {head} -> {self.result.annotation()}: ..."

    def implementation(self):
        arguments = ", ".join(f"{slot.name}=await unboxed({slot.name})" for slot in self.slots)
        return (
            f"    async {self._head(annotated=False)}:\n"
            f"        self.calls.append(({self.name!r}, dict({arguments})))\n"
            "        if isinstance(self.result, Exception):\n"
            "            raise self.result\n"
            f"        {'yield' if self.streams else 'return'} self.result"
        )

    def _head(self, annotated):
        parameters = []
        for slot in self.slots:
            text = f"{slot.name}: {slot.annotation()}" if annotated else slot.name
            parameters.append(f"{text} = {slot.default}" if slot.default else text)
        if self.positional() != self.slots:
            parameters.insert(len(self.positional()), "*")
        return f"def {self.name}({', '.join(['self', *parameters])})"


@dataclass(eq=False)
class Interface(Shape):
    methods: list[Method]
    variable: Variable | None

    def parts(self):
        return [self.variable, *self.methods] if self.variable else self.methods

    def find(self, kind):
        """Return the distinct shapes of a kind, each after the ones that it uses."""
        return [shape for shape in dict.fromkeys(self.walk()) if isinstance(shape, kind)]

    def source(self):
        blocks = [IMPORTS, *(shape.definition() for shape in self.find(Record | Enumeration | Reference))]
        methods = "\n".join(method.declaration() for method in self.methods)
        service = "@rpcfw.service('shop.Shop')\nclass Shop"
        if self.variable:
            blocks.append(f"class Crud(Protocol[T]):\n{methods}")
            blocks.append(f"{service}(Crud[{self.variable.argument.annotation()}], Protocol): ...")
        else:
            blocks.append(f"{service}(Protocol):\n{methods}")
        return "\n\n".join(blocks) + "\n"

    def implementation(self, uses_skeleton):
        base = "skeletons import ShopSkeleton" if uses_skeleton else "contract import Shop"
        methods = "\n".join(method.implementation() for method in self.methods)
        return f"from contract import *\nfrom {base} as Base\n\nclass Recorder(Base):\n{methods}\n"
