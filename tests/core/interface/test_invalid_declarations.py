"""Invalid declarations are reported at decoration time with the class, method, parameter and fix."""

from __future__ import annotations

import threading

import pytest

from rpcfw._core.interface import service, spec_of
from rpcfw.errors import InterfaceError

from .conftest import Declare

MISTAKES = {
    "a parameter without annotation": (
        """
        @service
        class Shop:
            async def get(self, order_id) -> Order: ...
        """,
        "Shop.get, parameter 'order_id': missing type annotation; "
        "add one, as in `order_id: int`, or use @rpcfw.local if the method is not remote",
    ),
    "a result without annotation": (
        """
        @service
        class Shop:
            async def get(self, order_id: int): ...
        """,
        "Shop.get: missing return type annotation; use `-> None` if the method returns nothing",
    ),
    "a parameter with a star": (
        """
        @service
        class Shop:
            async def get(self, *ids: int) -> Order: ...
        """,
        "Shop.get, parameter 'ids': *ids cannot be serialized: each argument needs a name and a type; "
        "use a single list[...] parameter",
    ),
    "a parameter with two stars": (
        """
        @service
        class Shop:
            async def get(self, **ids: int) -> Order: ...
        """,
        "Shop.get, parameter 'ids': **ids cannot be serialized: each argument needs a name and a type; "
        "use a single dict[str, ...] parameter",
    ),
    "no self": (
        """
        @service
        class Shop:
            async def get() -> Order: ...
        """,
        "Shop.get: the parameter `self` is missing; add it, or use @rpcfw.local if the method is not remote",
    ),
    "a field inside a field that cannot be serialized": (
        """
        @dataclass
        class Line:
            when: threading.Thread
        @dataclass
        class Basket:
            lines: list[Line]
        @service
        class Shop:
            async def get(self, basket: Basket) -> None: ...
        """,
        "Shop.get, parameter 'basket': Basket.lines[].when: threading.Thread cannot be serialized; "
        "this standard library type is not supported; use rpcfw.register_type, or a built-in type",
    ),
    "a result that cannot be serialized": (
        """
        @service
        class Shop:
            async def get(self) -> list[pathlib.Path]: ...
        """,
        "Shop.get: in the result: pathlib.Path cannot be serialized; use str",
    ),
    "two methods under one name": (
        """
        @service
        class Shop:
            async def get(self) -> None: ...
            @method(name="get")
            async def fetch(self) -> None: ...
        """,
        "Shop.fetch: the name 'get' is already used by get; choose a different name with @rpcfw.method(name=...)",
    ),
    "a method's name that is no identifier": (
        """
        @service
        class Shop:
            @method(name="get it")
            async def fetch(self) -> None: ...
        """,
        "Shop.fetch: name='get it' is not an identifier; it may only contain letters, digits and underscores, "
        "and must not start with a digit",
    ),
    "a service's name that is not dotted identifiers": (
        """
        @service("shop/Orders")
        class Shop:
            async def fetch(self) -> None: ...
        """,
        "Shop: the service name 'shop/Orders' is invalid; expected a dotted name such as 'shop.Orders'",
    ),
    "an empty version": (
        """
        @service(version="")
        class Shop:
            async def fetch(self) -> None: ...
        """,
        "Shop: version must be a string such as '1.0', got ''",
    ),
    "an annotation that names what is not defined": (
        """
        @service
        class Shop:
            async def fetch(self, order: "NewOrder") -> None: ...
        """,
        "Shop.fetch, parameter 'order': the annotation `NewOrder` refers to 'NewOrder', which is not "
        "defined in declared_0; define or import the name in that module before the service is declared; "
        "the module's source is missing, so rpcfw cannot find imports under `if TYPE_CHECKING:`",
    ),
    "a field whose annotation names what is not defined": (
        """
        @dataclass
        class Basket:
            lines: "list[Line]"
        @service
        class Shop:
            async def fetch(self, basket: Basket) -> None: ...
        """,
        "Shop.fetch, parameter 'basket': Basket.lines: the annotation `list[Line]` refers to 'Line', which "
        "is not defined in declared_0; define or import the name in that module before the service is declared; "
        "the module's source is missing, so rpcfw cannot find imports under `if TYPE_CHECKING:`",
    ),
    "an annotation that is no expression": (
        """
        @service
        class Shop:
            async def fetch(self, basket: "list[") -> None: ...
        """,
        "Shop.fetch, parameter 'basket': the annotation `list[` is not a valid type: Forward reference must "
        "be an expression -- got 'list['",
    ),
    "an annotation that is a value": (
        """
        @service
        class Shop:
            async def fetch(self, basket: 3) -> None: ...
        """,
        "Shop.fetch, parameter 'basket': 3 cannot be serialized; "
        "use a supported type, such as a dataclass, str, int or list[...]; if a method or field hides a type of the "
        "same name, rename it, or write the type with its module, as in datetime.date",
    ),
    "None as the default of an int": (
        """
        @service
        class Shop:
            async def fetch(self, limit: int = None) -> None: ...
        """,
        "Shop.fetch, parameter 'limit': the default None does not match the declared type; "
        "add `| None` to the annotation",
    ),
    "text as the default of an int": (
        """
        @service
        class Shop:
            async def fetch(self, limit: int = "3") -> None: ...
        """,
        "Shop.fetch, parameter 'limit': the default '3' does not match the declared type; "
        "change the default or the type",
    ),
    "None as the default of an int field": (
        """
        @dataclass
        class Basket:
            limit: int = None
        @service
        class Shop:
            async def fetch(self, basket: Basket) -> None: ...
        """,
        "Shop.fetch, parameter 'basket': Basket.limit: the default None does not match the declared type; "
        "add `| None` to the annotation",
    ),
    "a timeout of nothing": (
        """
        @service
        class Shop:
            @method(timeout_s=0)
            async def fetch(self) -> None: ...
        """,
        "Shop.fetch: timeout_s must be a positive number of at most 42949 seconds, got 0; "
        "omit it to use the client's default timeout, or remove the timeout in the caller with "
        "stub.with_options(timeout_s=math.inf)",
    ),
    "a timeout of more than the wire can carry": (
        """
        @service
        class Shop:
            @method(timeout_s=50_000)
            async def fetch(self) -> None: ...
        """,
        "Shop.fetch: timeout_s must be a positive number of at most 42949 seconds, got 50000; "
        "omit it to use the client's default timeout, or remove the timeout in the caller with "
        "stub.with_options(timeout_s=math.inf)",
    ),
    "a timeout that is text": (
        """
        @service
        class Shop:
            @method(timeout_s="1")
            async def fetch(self) -> None: ...
        """,
        "Shop.fetch: timeout_s must be a positive number of at most 42949 seconds, got '1'; "
        "omit it to use the client's default timeout, or remove the timeout in the caller with "
        "stub.with_options(timeout_s=math.inf)",
    ),
    "raises without a list": (
        """
        @service
        class Shop:
            @method(raises=ValueError)
            async def fetch(self) -> None: ...
        """,
        "Shop.fetch: `raises` must be a list of exception classes, got <class 'ValueError'>",
    ),
    "raises with text": (
        """
        @service
        class Shop:
            @method(raises=["ValueError"])
            async def fetch(self) -> None: ...
        """,
        "Shop.fetch: `raises` must contain only subclasses of Exception, got 'ValueError'",
    ),
    "raises what no handler may catch": (
        """
        @service
        class Shop:
            @method(raises=[KeyboardInterrupt])
            async def fetch(self) -> None: ...
        """,
        "Shop.fetch: `raises` must contain only subclasses of Exception, got <class 'KeyboardInterrupt'>",
    ),
    "raises everything": (
        """
        @service
        class Shop:
            @method(raises=[Exception])
            async def fetch(self) -> None: ...
        """,
        "Shop.fetch: `raises` cannot include Exception because it is too general; "
        "list your own exception classes instead. Clients receive any other exception as RpcError",
    ),
    "raises RpcError": (
        """
        @service
        class Shop:
            @method(raises=[RpcError])
            async def fetch(self) -> None: ...
        """,
        "Shop.fetch: `raises` cannot include RpcError because it is too general; "
        "list your own exception classes instead. Clients receive any other exception as RpcError",
    ),
    "service above a function": (
        """
        @service
        def fetch(sku: str) -> int: ...
        """,
        "@rpcfw.service was applied to fetch, which is not a class; apply it to the class that defines the method",
    ),
    "raises the end of an iteration": (
        """
        @service
        class Shop:
            @method(raises=[StopIteration])
            async def fetch(self) -> None: ...
        """,
        "Shop.fetch: `raises` cannot include StopIteration because a coroutine cannot raise it; "
        "define your own exception class, as in `class NotFound(rpcfw.ServiceError)`",
    ),
    "raises an exception with an __init__ of its own": (
        """
        class Gone(Exception):
            def __init__(self, sku, left): super().__init__(sku)
        @service
        class Shop:
            @method(raises=[Gone])
            async def fetch(self) -> None: ...
        """,
        "Shop.fetch: `raises` cannot include Gone because it has a custom __init__, "
        "so the client cannot reconstruct it; "
        "make it a subclass of rpcfw.ServiceError with annotated fields",
    ),
    "raises an error with a field that cannot be serialized": (
        """
        class Gone(ServiceError):
            at: pathlib.Path
        @service
        class Shop:
            @method(raises=[Gone])
            async def fetch(self) -> None: ...
        """,
        "Shop.fetch: invalid error class in raises=[...]: Gone.at: pathlib.Path cannot be serialized; use str",
    ),
    "raises two errors of one name": (
        """
        A = type("Gone", (ServiceError,), {})
        B = type("Gone", (ServiceError,), {})
        @service
        class Shop:
            @method(raises=[A, B])
            async def fetch(self) -> None: ...
        """,
        "Shop.fetch: `raises` contains two classes named Gone; "
        "rename one, because errors are identified by class name",
    ),
    "two streams in": (
        """
        @service
        class Shop:
            async def fetch(self, a: AsyncIterator[int], b: AsyncIterable[str]) -> None: ...
        """,
        "Shop.fetch: the parameters 'a' and 'b' are both streams, but a method can take only one; "
        "merge them into a single stream whose item type is a union",
    ),
    "async def of a stream without a yield": (
        """
        @service
        class Shop(Protocol):
            async def watch(self) -> AsyncIterator[int]: ...
        """,
        "Shop.watch: `async def` without a yield returns a coroutine, not an AsyncIterator; "
        "use `def watch(...)` in an interface, or `async def` with a yield in an implementation",
    ),
    "a generator annotated as its item": (
        """
        @service
        class Shop:
            async def watch(self) -> int:
                yield 1
        """,
        "Shop.watch: a method that contains `yield` must be defined with `async def` and annotated with `-> "
        "AsyncIterator[...]`",
    ),
    "a generator that is not asynchronous": (
        """
        @service
        class Shop:
            def watch(self) -> Iterator[int]:
                yield 1
        """,
        "Shop.watch: a regular generator needs @rpcfw.in_thread and `-> Iterator[...]` to return a stream; "
        "if it does not block, use `async def` and `-> AsyncIterator[...]` instead",
    ),
    "an Iterable": (
        """
        @service
        class Shop:
            async def watch(self, items: Iterable[int]) -> int: ...
        """,
        "Shop.watch, parameter 'items': Iterable[int] cannot be serialized; "
        "use list[...], or use AsyncIterator[...] as the parameter or return type to stream the items",
    ),
    "a stream inside a list": (
        """
        @service
        class Shop:
            async def watch(self) -> list[AsyncIterator[int]]: ...
        """,
        "Shop.watch: in the result: AsyncIterator[int] cannot be serialized; "
        "a stream cannot be nested in another type; use it directly as a parameter or return type",
    ),
    "a stream that may be None": (
        """
        @service
        class Shop:
            async def watch(self, items: AsyncIterator[int] | None) -> int: ...
        """,
        "Shop.watch, parameter 'items': AsyncIterator[int] cannot be serialized; "
        "a stream cannot be nested in another type; use it directly as a parameter or return type",
    ),
    "a stream of nothing said": (
        """
        @service
        class Shop:
            async def watch(self, items: AsyncIterator) -> int: ...
        """,
        "Shop.watch, parameter 'items': the stream has no item type; specify one, as in AsyncIterator[int]",
    ),
    "a stream with a default": (
        """
        @service
        class Shop:
            async def watch(self, items: AsyncIterator[int] = None) -> int: ...
        """,
        "Shop.watch, parameter 'items': a stream parameter cannot have a default value, got None",
    ),
    "a generator as a parameter": (
        """
        @service
        class Shop:
            async def watch(self, items: AsyncGenerator[int, None]) -> int: ...
        """,
        "Shop.watch, parameter 'items': AsyncGenerator is not supported as a parameter type; "
        "use AsyncIterator[...] instead",
    ),
    "a generator that is sent into": (
        """
        @service
        class Shop:
            async def watch(self) -> AsyncGenerator[int, str]:
                yield 1
        """,
        "Shop.watch: AsyncGenerator[int, str] declares a send type, but remote streams do not support asend(); "
        "use AsyncIterator[...] instead",
    ),
    "a plain def that takes a stream": (
        """
        @service
        class Shop:
            def watch(self, items: AsyncIterator[int]) -> int: ...
        """,
        "Shop.watch, parameter 'items': a method that takes a stream must be defined with `async def`, or read an "
        "Iterator[...]",
    ),
    "an Awaitable as the result": (
        """
        @service
        class Shop(Protocol):
            def watch(self) -> Awaitable[int]: ...
        """,
        "Shop.watch: in the result: Awaitable[int] cannot be serialized; "
        "define the method with `async def` and annotate it with the awaited type",
    ),
    "a one-way call with a result": (
        """
        @service
        class Shop:
            @method(oneway=True)
            async def watch(self) -> int: ...
        """,
        "Shop.watch: a one-way method must return None, not int; change the return type or remove oneway=True",
    ),
    "a one-way stream": (
        """
        @service
        class Shop(Protocol):
            @method(oneway=True)
            def watch(self) -> AsyncIterator[int]: ...
        """,
        "Shop.watch: a one-way method must be unary, but this is a server stream method; remove oneway=True",
    ),
    "a one-way call that raises": (
        """
        @service
        class Shop:
            @method(oneway=True, raises=[ValueError])
            async def watch(self) -> None: ...
        """,
        "Shop.watch: a one-way method cannot declare errors because it sends no reply; remove the `raises` option",
    ),
    "async def in a thread": (
        """
        @service
        class Shop:
            @method(offload="thread")
            async def watch(self) -> None: ...
        """,
        "Shop.watch: offload='thread' requires a sync method that returns a single result; "
        "use `def` instead of `async def`, or remove the `offload` option",
    ),
    "a stream in a process": (
        """
        @service
        class Shop:
            @method(offload="process")
            def watch(self) -> AsyncIterator[int]: ...
        """,
        "Shop.watch: offload='process' requires a sync method that returns a single result; "
        "use `def` instead of `async def`, or remove the `offload` option",
    ),
    "an unknown place to run": (
        """
        @service
        class Shop:
            @method(offload="fiber")
            def watch(self) -> int: ...
        """,
        "Shop.watch: offload must be 'none', 'thread' or 'process', got 'fiber'",
    ),
    "an option given twice": (
        """
        @service
        class Shop:
            @method(timeout_s=1)
            @method(timeout_s=2)
            async def watch(self) -> None: ...
        """,
        "Shop.watch: the option timeout_s has conflicting values 2 and 1; set it only once",
    ),
    "options on a static method": (
        """
        @service
        class Shop:
            @idempotent
            @staticmethod
            async def watch() -> None: ...
        """,
        "Shop.watch is a staticmethod, which cannot be called remotely; "
        "make it an instance method, or remove the rpcfw decorator",
    ),
    "a class without methods": (
        """
        @service
        class Shop:
            def _private(self) -> None: ...
        """,
        "Shop has no public methods; a service must define at least one",
    ),
    "a union of dataclasses": (
        """
        @dataclass
        class Basket(Order): pass
        @service
        class Shop:
            async def fetch(self, thing: Order | Basket) -> None: ...
        """,
        "Shop.fetch, parameter 'thing': the union members Order and Basket are ambiguous because they are "
        "all encoded as maps; "
        'give each a field with its own Literal value, such as `kind: Literal["card"] = "card"`',
    ),
    "a union of two kinds of text": (
        """
        @service
        class Shop:
            async def fetch(self, when: bytes | datetime.datetime) -> None: ...
        """,
        "Shop.fetch, parameter 'when': the union members bytes and datetime are ambiguous because they are "
        "all encoded as text; keep only one of them, or use a separate field for each",
    ),
    "a union of two kinds of arrays": (
        """
        @service
        class Shop:
            async def fetch(self, when: list[Order] | tuple[int, str]) -> None: ...
        """,
        "Shop.fetch, parameter 'when': the union members list[Order] and tuple[int, str] are ambiguous "
        "because they are all encoded as arrays; "
        "keep only one of them, or wrap each in a tagged msgspec.Struct",
    ),
    "an enum of text and numbers": (
        """
        class Color(enum.Enum):
            RED = "red"
            BLUE = 3
        @service
        class Shop:
            async def fetch(self, color: Color) -> None: ...
        """,
        "Shop.fetch, parameter 'color': Color cannot be serialized: the values of an enum must be all str "
        "or all int, got ['red', 3]",
    ),
    "a subclass of int": (
        """
        class Id(int): ...
        @service
        class Shop:
            async def fetch(self, id: Id) -> None: ...
        """,
        "Shop.fetch, parameter 'id': declared_0.Id cannot be serialized; "
        "subclasses of int are not supported; use int or typing.NewType instead",
    ),
    "a tuple as a key": (
        """
        @service
        class Shop:
            async def fetch(self, id: dict[tuple[int, int], str]) -> None: ...
        """,
        "Shop.fetch, parameter 'id': tuple[int, int] cannot be used as a dict key; "
        "use a scalar type such as str or int, or a list of pairs",
    ),
    "a set of what has no hash": (
        """
        @service
        class Shop:
            async def fetch(self, id: set[Order]) -> None: ...
        """,
        "Shop.fetch, parameter 'id': set[Order] is invalid: Order is not hashable; use a list instead, or make "
        "the class frozen",
    ),
    "a function": (
        """
        @service
        class Shop:
            async def fetch(self, id: Callable[[int], str]) -> None: ...
        """,
        "Shop.fetch, parameter 'id': Callable[[int], str] cannot be serialized; functions cannot be sent; "
        "for a callback, declare an interface with @rpcfw.service, and use rpcfw.Ref[Interface]",
    ),
    "a generic class of nothing said": (
        """
        T = TypeVar("T")
        @dataclass
        class Page(Generic[T]):
            items: list[T]
        @service
        class Shop:
            async def fetch(self) -> Page: ...
        """,
        "Shop.fetch: in the result: Page.items[]: T cannot be serialized; the type variable is unbound; bind it where "
        "its class is used, as in Page[Order]",
    ),
    "a service as a parameter": (
        """
        @service
        class Other:
            async def fetch(self) -> None: ...
        @service
        class Shop:
            async def fetch(self, b: Other) -> None: ...
        """,
        "Shop.fetch, parameter 'b': declared_0.Other cannot be serialized; a service cannot be passed as a value; send "
        "a name or an address instead",
    ),
    "Self": (
        """
        @service
        class Shop:
            async def fetch(self) -> Self: ...
        """,
        "Shop.fetch: in the result: Self cannot be serialized; use the name of the class",
    ),
    "a class that is no message": (
        """
        class Basket: ...
        @service
        class Shop:
            async def fetch(self) -> Basket: ...
        """,
        "Shop.fetch: in the result: declared_0.Basket cannot be serialized; make it a dataclass, a "
        "msgspec.Struct, a pydantic model, a TypedDict or a NamedTuple, or use rpcfw.register_type",
    ),
    "a dataclass with an InitVar": (
        """
        @dataclass
        class Basket:
            x: dataclasses.InitVar[int]
        @service
        class Shop:
            async def fetch(self) -> Basket: ...
        """,
        "Shop.fetch: in the result: Basket cannot be serialized: field 'x' is an InitVar, which is not "
        "stored on the instance; make it a regular field",
    ),
    "a pydantic dataclass with an excluded field": (
        """
        @pydantic.dataclasses.dataclass
        class Basket:
            where: int = pydantic.Field(exclude=True)
        @service
        class Shop:
            async def fetch(self) -> Basket: ...
        """,
        "Shop.fetch: in the result: Basket cannot be serialized: exclude=True is not supported in a dataclass; "
        "use a pydantic.BaseModel",
    ),
    "a pydantic model that is not complete": (
        """
        class Basket(pydantic.BaseModel):
            where: "list[Nowhere]"
        @service
        class Shop:
            async def fetch(self) -> Basket: ...
        """,
        "Shop.fetch: in the result: Basket cannot be serialized: pydantic cannot build the model: name 'Nowhere' is "
        "not defined; define the missing name, then call Basket.model_rebuild() before the service is "
        "declared",
    ),
    "a Literal of an enum member": (
        """
        class Color(enum.Enum):
            RED = "red"
        @service
        class Shop:
            async def fetch(self, a: Literal[Color.RED]) -> None: ...
        """,
        "Shop.fetch, parameter 'a': Literal[<Color.RED: 'red'>] cannot be serialized; make Color a StrEnum or an "
        "IntEnum",
    ),
    "a Literal of bytes": (
        """
        @service
        class Shop:
            async def fetch(self, a: Literal[b"red"]) -> None: ...
        """,
        "Shop.fetch, parameter 'a': Literal[b'red'] cannot be serialized; use str, int, bool or None",
    ),
    "NoReturn": (
        """
        @service
        class Shop:
            async def fetch(self) -> typing.NoReturn: ...
        """,
        "Shop.fetch: in the result: NoReturn cannot be serialized; "
        "use a supported type, such as a dataclass, str, int or list[...]",
    ),
    "an exception as a parameter": (
        """
        @service
        class Shop:
            async def fetch(self, e: Exception) -> None: ...
        """,
        "Shop.fetch, parameter 'e': Exception cannot be serialized; "
        "declare the exception in raises=[...], or send its message as a str",
    ),
    "a deque": (
        """
        @service
        class Shop:
            async def fetch(self, e: collections.deque[int]) -> None: ...
        """,
        "Shop.fetch, parameter 'e': deque[int] cannot be serialized; use list",
    ),
    "a subclass of dict": (
        """
        @service
        class Shop:
            async def fetch(self, e: collections.OrderedDict[str, int]) -> None: ...
        """,
        "Shop.fetch, parameter 'e': OrderedDict[str, int] cannot be serialized; "
        "subclasses of dict are not supported; use dict or typing.NewType instead",
    ),
    "an alias that refers to itself": (
        """
        from typing_extensions import TypeAliasType
        Json = TypeAliasType("Json", "Json | None")
        @service
        class Shop:
            async def fetch(self, e: Json) -> None: ...
        """,
        "Shop.fetch, parameter 'e': Json has a circular definition; "
        "a type can only refer to itself inside a collection, as in `list[Json]`",
    ),
    "an alias without an end": (
        """
        from typing_extensions import TypeAliasType
        T = TypeVar("T")
        Rows = TypeAliasType("Rows", "T | list[Rows[list[T]]]", type_params=(T,))
        @service
        class Shop:
            async def fetch(self, e: Rows[int]) -> None: ...
        """,
        "Shop.fetch, parameter 'e': Rows refers to itself with different type arguments, which causes infinite "
        "recursion; use the same type arguments in the recursive reference",
    ),
    "a class without an end": (
        """
        T = TypeVar("T")
        @dataclass
        class Page(Generic[T]):
            items: list[T]
            next: "Page[list[T]] | None" = None
        @service
        class Shop:
            async def fetch(self, e: Page[int]) -> None: ...
        """,
        "Shop.fetch, parameter 'e': Page refers to itself with different type arguments, which causes infinite "
        "recursion; use the same type arguments in the recursive reference",
    ),
    "a union of Structs of two layouts": (
        """
        class A(msgspec.Struct, tag=True): ...
        class B(msgspec.Struct, tag=True, array_like=True): ...
        @service
        class Shop:
            async def fetch(self, e: A | B) -> None: ...
        """,
        "Shop.fetch, parameter 'e': A and B are Structs, but only some are array_like; set array_like on all or none",
    ),
    "a complex number": (
        """
        @service
        class Shop:
            async def fetch(self, e: complex) -> None: ...
        """,
        "Shop.fetch, parameter 'e': complex cannot be serialized; use tuple[float, float]",
    ),
    "a type": (
        """
        @service
        class Shop:
            async def fetch(self, e: type[int]) -> None: ...
        """,
        "Shop.fetch, parameter 'e': type[int] cannot be serialized; "
        "this standard library type is not supported; use rpcfw.register_type, or a built-in type",
    ),
    "a union of Structs with one tag": (
        """
        class A(msgspec.Struct, tag="x"): ...
        class B(msgspec.Struct, tag="x"): ...
        @service
        class Shop:
            async def fetch(self, e: A | B) -> None: ...
        """,
        "Shop.fetch, parameter 'e': the union members A and B are ambiguous because they are all encoded as "
        "maps; "
        "use tagged Structs (msgspec.Struct, tag=True) or pydantic models with a Literal discriminator field",
    ),
    "a TypedDict field that cannot be serialized": (
        """
        class Basket(TypedDict):
            where: NotRequired[pathlib.Path]
        @service
        class Shop:
            async def fetch(self, baskets: dict[str, Basket]) -> None: ...
        """,
        "Shop.fetch, parameter 'baskets': Basket.where: pathlib.Path cannot be serialized; use str",
    ),
    "a union of a pydantic model and a TypedDict": (
        """
        class A(pydantic.BaseModel): ...
        class B(TypedDict): ...
        @service
        class Shop:
            async def fetch(self, e: A | B) -> None: ...
        """,
        "Shop.fetch, parameter 'e': the union members A and B are ambiguous because they are all encoded as "
        "maps; "
        "use tagged Structs (msgspec.Struct, tag=True) or pydantic models with a Literal discriminator field",
    ),
    "a tuple part that cannot be serialized": (
        """
        class Pair(NamedTuple):
            pair: tuple[int, object | complex]
            other: tuple[int, complex]
        @service
        class Shop:
            async def fetch(self, e: Pair) -> None: ...
        """,
        "Shop.fetch, parameter 'e': Pair.pair[1]: complex cannot be serialized; use tuple[float, float]",
    ),
    "an enum without members": (
        """
        class Color(enum.Enum): ...
        @service
        class Shop:
            async def fetch(self, e: Color) -> None: ...
        """,
        "Shop.fetch, parameter 'e': Color cannot be serialized: the values of an enum must be all str or "
        "all int, got []",
    ),
    "a default that is not among the values": (
        """
        @service
        class Shop:
            async def fetch(self, e: Literal["a", "b"] = "c") -> None: ...
        """,
        "Shop.fetch, parameter 'e': the default 'c' does not match the declared type; change the default or the type",
    ),
    "True as the default of an int": (
        """
        @service
        class Shop:
            async def fetch(self, e: int = True) -> None: ...
        """,
        "Shop.fetch, parameter 'e': the default True does not match the declared type; "
        "change the default or the type",
    ),
    "a number as the default of a list": (
        """
        @service
        class Shop:
            async def fetch(self, e: list[int] = 3) -> None: ...
        """,
        "Shop.fetch, parameter 'e': the default 3 does not match the declared type; change the default or the type",
    ),
    "an option on what takes none": (
        """
        @service
        class Shop:
            fetch = idempotent(len)
        """,
        "cannot set method options on <built-in function len>; apply the decorator to a method",
    ),
}


@pytest.mark.slow_cases
@pytest.mark.parametrize(("source", "message"), MISTAKES.values(), ids=MISTAKES.keys())
def test_an_invalid_declaration_is_reported_with_its_location_and_fix(
    declare: Declare, source: str, message: str
) -> None:
    with pytest.raises(InterfaceError) as caught:
        declare(source)
    assert str(caught.value) == message


def test_a_service_cannot_be_declared_on_a_function(declare: Declare) -> None:
    with pytest.raises(InterfaceError, match=r"which is not a class; apply it to a class"):
        declare("@service('greeter')\ndef greet(name: str) -> str: ...")


def test_a_field_is_named_by_its_path_from_the_message_down(declare: Declare) -> None:
    source = """
    @dataclass
    class Line:
        when: "threading.Thread"

    @dataclass
    class Basket:
        lines: list[Line]

    @service
    class Shop:
        async def fill(self, baskets: dict[str, Basket]) -> None: ...
    """
    with pytest.raises(
        InterfaceError, match=r"Basket\.lines\[\]\.when: threading\.Thread cannot be serialized"
    ):
        declare(source)


def test_an_undecorated_class_is_reported_with_the_fix() -> None:
    for thing in (threading.Thread, object.__new__(threading.Thread)):
        with pytest.raises(
            InterfaceError,
            match=r"^threading\.Thread is not a service; decorate the class .* with @rpcfw\.service",
        ):
            spec_of(thing)


def test_a_class_declared_inside_a_function_goes_by_its_own_name() -> None:
    class Shop:
        async def get(self, thread: dict[str, threading.Thread | None]) -> None: ...

    with pytest.raises(
        InterfaceError, match=r"^Shop\.get, parameter 'thread': threading\.Thread cannot be serialized"
    ):
        service(Shop)


def test_a_composed_type_is_named_as_it_is_written(declare: Declare) -> None:
    source = """
    @service
    class Shop:
        async def get(self, keys: dict[tuple[int | None, ...], str]) -> None: ...
    """
    with pytest.raises(InterfaceError, match=r"tuple\[int \| None, \.\.\.\] cannot be used as a dict key"):
        declare(source)


def test_a_class_that_was_rejected_is_not_a_service() -> None:
    class Shop:
        async def get(self, thread: threading.Thread) -> None: ...

    with pytest.raises(InterfaceError, match="cannot be serialized"):
        service(Shop)
    with pytest.raises(InterfaceError, match="is not a service"):
        spec_of(Shop)


@pytest.mark.parametrize("name", ["service", "with_options"])
def test_a_method_may_not_use_a_reserved_stub_name(declare: Declare, name: str) -> None:
    with pytest.raises(
        InterfaceError, match=rf"the name '{name}' is reserved by client stubs; rename the method"
    ):
        declare(f"""
        @service
        class Shop:
            async def {name}(self) -> int: ...
        """)


@pytest.mark.parametrize("first", ["text: str", "order: Order | None = None", "items: AsyncIterator[int]"])
def test_an_argument_is_not_taken_for_self(declare, first):
    with pytest.raises(InterfaceError, match=r"Shop\.count: the parameter `self` is missing"):
        declare(f"@service\nclass Shop:\n    async def count({first}) -> int: ...")


@pytest.mark.parametrize("first", ["this", "_: object", "this: Any"])
def test_self_can_have_another_name(declare, first):
    module = declare(f"@service\nclass Shop:\n    async def count({first}, text: str) -> int: ...")
    assert [each.name for each in spec_of(module.Shop).methods["count"].parameters] == ["text"]
