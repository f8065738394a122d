"""Generates the stub, blocking stub and skeleton classes for an interface.

Base classes such as `rpcfw.Stub` are referenced by name and not imported, so the generator does not import the
client or the server.
"""

import collections.abc
import dataclasses
import inspect
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from rpcfw._core.hints import Unresolved, is_protocol, read_annotations, signature_of
from rpcfw._core.interface import REQUIRED, blocking_of
from rpcfw._core.interface.spec import MethodSpec, Parameter
from rpcfw._core.references import Remote
from rpcfw._core.tree import node_of
from rpcfw_codegen.aliases import AliasFinder
from rpcfw_codegen.annotations import annotation
from rpcfw_codegen.defaults import is_of, literal
from rpcfw_codegen.discover import Interface
from rpcfw_codegen.docstrings import docstring
from rpcfw_codegen.layout import (
    INDENT,
    Labelled,
    Node,
    SourceLayout,
    call,
    flat,
    subscript,
    text_width,
    tuple_of,
)
from rpcfw_codegen.names import Names

_LONGEST_DEFAULT = 60
_STREAM_NOTE = "Implement as `async def` with `yield`."


class Constants:
    """Assigns unique names to the constants in a generated module.

    There is a constant for each service (``_ORDERS``), each method (``_ORDERS_GET``), and each default value that is
    not written as a literal (``_ORDERS_GET_PAUSE``).
    """

    def __init__(self, interfaces: Sequence[Interface], taken: set[str]) -> None:
        self._taken = set(taken)
        self._services: dict[str, str] = {}
        self._methods: dict[tuple[str, str], str] = {}
        self._defaults: dict[tuple[str, str], dict[int, str]] = {}
        for interface in interfaces:
            name = self._claim(f"_{constant_case(interface.name)}")
            self._services[interface.qualname] = name
            for method in interface.spec.methods.values():
                key = (interface.qualname, method.attribute)
                self._methods[key] = self._claim(f"{name}_{method.attribute.strip('_').upper()}")

    def _claim(self, name: str) -> str:
        while name in self._taken:
            name += "_"
        self._taken.add(name)
        return name

    def service(self, interface: Interface) -> str:
        return self._services[interface.qualname]

    def method(self, interface: Interface, method: MethodSpec) -> str:
        return self._methods[interface.qualname, method.attribute]

    def default(self, interface: Interface, method: MethodSpec, index: int) -> str:
        """Return the name of the generated constant that holds a parameter's default value."""
        names = self._defaults.setdefault((interface.qualname, method.attribute), {})
        if index not in names:
            parameter = method.parameters[index].name.strip("_").upper()
            names[index] = self._claim(f"{self.method(interface, method)}_{parameter}")
        return names[index]

    def defaults(self, interface: Interface, method: MethodSpec) -> list[tuple[int, str]]:
        """Return ``(parameter index, constant name)`` for each default value that is stored in a constant."""
        return sorted(self._defaults.get((interface.qualname, method.attribute), {}).items())

    def all(self) -> set[str]:
        """Return the names of all generated constants."""
        defaults = (name for names in self._defaults.values() for name in names.values())
        return {*self._services.values(), *self._methods.values(), *defaults}


@dataclasses.dataclass(frozen=True, slots=True)
class ServiceClasses:
    """Generates the source code of the client stubs and the server base class for one interface."""

    interface: Interface
    names: Names
    constants: Constants
    layout: SourceLayout
    alias_finder: AliasFinder
    is_referenced: bool
    """Whether a service in the same module passes this interface as a `Ref`."""
    _types: dict[tuple[str, str, bool], Node] = dataclasses.field(default_factory=dict, init=False)

    def lines(self) -> Iterator[str]:
        wire = self.interface.spec.name
        yield from self._class("Stub", f"Asynchronous client for the {wire} service.", self._stub_method)
        yield from self._class(
            "BlockingStub", f"Synchronous client for the {wire} service.", self._blocking_method
        )
        if self.interface.is_contract:
            yield from self._class(
                "Skeleton", f"Base class for implementing the {wire} service.", self._abstract_method
            )

    def _class(
        self, ending: str, default_doc: str, write: Callable[[MethodSpec], Iterator[str]]
    ) -> Iterator[str]:
        spec = self.interface.spec
        base_names = [ending]
        if ending == "Skeleton" and Remote in spec.interface.__mro__:
            base_names.append("Remote")
        bases = [f"{self.names.refer('rpcfw')}.{base}" for base in base_names]
        if ending == "Skeleton" and self._needs_nominal_base():
            alias = f"_{self.interface.name}Base"
            yield from self._nominal_base(alias, *bases[1:])
            bases[1:] = [alias]
        yield from ("", "")
        yield from self.layout.lines(call(f"class {self.interface.name}{ending}", bases), after=":")
        yield from docstring(spec.doc or default_doc, INDENT)
        yield from ("", f"    service = {self.constants.service(self.interface)}")
        for method in spec.methods.values():
            yield ""
            yield from write(method)

    def _needs_nominal_base(self) -> bool:
        """Return whether type checkers must see the skeleton as a subclass in order to accept it as a `Ref`.

        The skeleton of an abstract class is accepted if all of the following are true:

        - The interface extends `rpcfw.Remote`, or a service in the same module passes it by reference.
        - It has no `__init__`, and all of its abstract members are remote methods.
        - None of its methods has a dependency parameter or returns `AsyncGenerator`.
        - It leaves `@rpcfw.in_thread` and `@rpcfw.in_process` on unary methods to the implementation.
        """
        spec = self.interface.spec
        cls: Any = spec.interface
        if is_protocol(cls) or not (self.is_referenced or Remote in cls.__mro__):
            return False
        # Type checkers would require constructor arguments or members that the skeleton does not have.
        has_constructor = any("__init__" in vars(base) for base in cls.__mro__[:-1] if not is_protocol(base))
        remote = {method.attribute for method in spec.methods.values()}
        if has_constructor or cls.__abstractmethods__ - remote:
            return False
        return all(self._keeps_signature(method) for method in spec.methods.values())

    def _keeps_signature(self, method: MethodSpec) -> bool:
        """Return whether every override of the skeleton's method is also valid for the interface's method."""
        if self._is_offloaded(method):
            return False
        function = self.interface.function(method)
        _, *written = signature_of(function).parameters
        if written != [parameter.name for parameter in method.parameters]:  # dependencies are omitted
            return False
        return self._declared_class(method, "return") is not collections.abc.AsyncGenerator

    def _is_offloaded(self, method: MethodSpec) -> bool:
        """Return whether `@in_thread` or `@in_process` turns the interface's method into a coroutine function."""
        declared = getattr(self.interface.spec.interface, method.attribute)
        return blocking_of(declared) is not None and not method.kind.streams_out

    def _nominal_base(self, alias: str, at_run_time: str = "object") -> Iterator[str]:
        """Yield the definition of a base class that is the interface only for type checkers."""
        yield from ("", "", f"if {self.names.refer('typing', 'TYPE_CHECKING')}:")
        yield f"    {alias} = {self.names.refer(self.interface.module, self.interface.qualname)}"
        yield "else:"
        yield f"    {alias} = {at_run_time}"

    def _stub_method(self, method: MethodSpec) -> Iterator[str]:
        streams = method.kind.streams_out
        yield from self._head(
            "def" if streams else "async def", method, self._result(method, blocking=False), ":"
        )
        yield from docstring(method.doc, 2 * INDENT)
        yield from self._forward(method, "self._stream" if streams else "await self._call")

    def _blocking_method(self, method: MethodSpec) -> Iterator[str]:
        result = self._result(method, blocking=True)
        yield from self._head("def", method, result, ":", blocking=True)
        yield from docstring(method.doc, 2 * INDENT)
        yield from self._forward(method, "self._stream" if method.kind.streams_out else "self._call")

    def _abstract_method(self, method: MethodSpec) -> Iterator[str]:
        is_async = inspect.iscoroutinefunction(self.interface.function(method))
        doc = method.doc
        if method.kind.streams_out:
            doc = f"{doc}\n\n{_STREAM_NOTE}" if doc else _STREAM_NOTE
        yield f"    @{self.names.refer('abc', 'abstractmethod')}"
        end = ":" if doc else ": ..."
        result = self._result(method, blocking=False)
        if self._is_offloaded(method):
            # An implementation returns a coroutine if it repeats `@in_thread`, and the result itself if it does not.
            result = self.names.refer("typing", "Any")
        yield from self._head("async def" if is_async else "def", method, result, end)
        yield from docstring(doc, 2 * INDENT)

    def _head(
        self, keyword: str, method: MethodSpec, result: Node, end: str, *, blocking: bool = False
    ) -> list[str]:
        """Return the lines of a signature."""
        parameters: list[Node] = [_receiver(method)]
        for index, parameter in enumerate(method.parameters):
            if parameter.keyword_only and not any(p.keyword_only for p in method.parameters[:index]):
                parameters.append("*")
            parameters.append(self._parameter(method, index, parameter, blocking=blocking))
        return self.layout.signature(f"{keyword} {method.attribute}", parameters, result, INDENT, end)

    def _parameter(self, method: MethodSpec, index: int, parameter: Parameter, *, blocking: bool) -> Node:
        written = self._type(method, parameter.name, parameter.type, blocking=blocking)
        if parameter.is_stream:
            container = "Iterable" if blocking else self._declared_stream(method, parameter)
            written = subscript(self.names.refer("collections.abc", container), [written])
        label = f"{parameter.name}: "
        if parameter.default is REQUIRED:
            return Labelled(label, written)
        text = None
        if is_of(parameter.default, node_of(parameter.type)):
            text = literal(parameter.default, self.names, self._homes(method))
        if text is not None and text_width(text) <= _LONGEST_DEFAULT:
            node = Labelled(label, written, f" = {text}")
            # A tuple that does not fit on the line is more readable as a named constant.
            if (
                type(parameter.default) is not tuple
                or 2 * INDENT + text_width(flat(node)) < self.layout.width
            ):
                return node
        return Labelled(label, written, f" = {self.constants.default(self.interface, method, index)}")

    def _result(self, method: MethodSpec, *, blocking: bool) -> Node:
        item = self._type(method, "return", method.result, blocking=blocking)
        if not method.kind.streams_out:
            return item
        container = "Iterator" if blocking else "AsyncIterator"
        return subscript(self.names.refer("collections.abc", container), [item])

    def _forward(self, method: MethodSpec, through: str) -> Iterator[str]:
        """Yield the body of a stub's method, which passes its arguments to `through`, such as ``self._call``."""
        arguments = tuple_of(parameter.name for parameter in method.parameters)
        receiver = _receiver(method)
        start = "" if flat(self._result(method, blocking=True)) == "None" else "return "
        head = f"{start}{through.replace('self', receiver)}"
        yield from self.layout.lines(
            call(head, [self.constants.method(self.interface, method), arguments]), 2 * INDENT
        )

    def _type(self, method: MethodSpec, parameter: str, hint: Any, *, blocking: bool) -> Node:
        """Return the annotation of a parameter or of "return". The three classes share it."""
        key = (method.attribute, parameter, blocking)
        if key not in self._types:
            aliases = self.alias_finder.aliases_in(self.interface.function(method), parameter)
            self._types[key] = annotation(hint, self.names, self._homes(method), aliases, blocking=blocking)
        return self._types[key]

    def _homes(self, method: MethodSpec) -> tuple[str, ...]:
        """Return the modules whose globals a method's annotations may use."""
        declared_in = getattr(self.interface.function(method), "__module__", self.interface.module)
        return tuple(dict.fromkeys((self.interface.module, declared_in)))

    def _declared_stream(self, method: MethodSpec, parameter: Parameter) -> str:
        """Return the name of a stream parameter's declared type: ``AsyncIterable`` or ``AsyncIterator``."""
        wide = self._declared_class(method, parameter.name) is collections.abc.AsyncIterable
        return "AsyncIterable" if wide else "AsyncIterator"

    def _declared_class(self, method: MethodSpec, parameter: str) -> object:
        """Return the class in the annotation of a parameter or of "return", or None if it is unknown."""
        hint = read_annotations(self.interface.function(method)).get(parameter)
        return None if isinstance(hint, Unresolved) else node_of(hint).cls


def _receiver(method: MethodSpec) -> str:
    """Return a name for a generated method's ``self`` parameter that does not conflict with other parameters."""
    name = "self"
    while any(parameter.name == name for parameter in method.parameters):
        name = f"_{name}"
    return name


def constant_case(name: str) -> str:
    """Convert a class name to upper snake case, for example ``HTTPOrders`` to ``HTTP_ORDERS``."""
    name = name.strip("_")
    words = ""
    for index, character in enumerate(name):
        after_lower = (
            index > 0 and character.isupper() and not name[index - 1].isupper() and name[index - 1] != "_"
        )
        ends_acronym = (
            index > 0
            and character.isupper()
            and name[index - 1].isupper()
            and name[index + 1 : index + 2].islower()
        )
        words += f"_{character}" if after_lower or ends_acronym else character
    return words.upper()
