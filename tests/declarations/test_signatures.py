"""The constraints and dependencies of an interface and of its implementation both apply."""

import datetime
import enum
import functools
import itertools
import uuid
from collections.abc import AsyncIterator, Sequence
from typing import Annotated, Any, Literal, Protocol, SupportsInt

import fastapi
import pydantic
import pytest
from annotated_types import Gt
from msgspec import Meta
from pydantic import Field
from typing_extensions import TypedDict

import rpcfw
from rpcfw._core.codec import plan_of
from rpcfw._core.interface.implementation.equivalence import equivalence_key
from rpcfw._core.method_codec import codec_of
from rpcfw.testing.memory import in_memory


def service_for(declared, own):
    @rpcfw.service
    class Api(Protocol):
        async def run(self, value: declared) -> None: ...

    class Service(Api):
        async def run(self, renamed: own) -> None: ...

    return Service()


def served_type(declared, own):
    return rpcfw.serve(service_for(declared, own)).specs[0].methods["run"].parameters[0].type


def accepts(declared, value):
    try:
        plan_of(declared).decode(plan_of(object).encode(value))
    except ValueError:
        return False
    return True


NOTES = [
    "doc",
    Field(gt=0),
    Field(ge=3),
    Field(gt=-2, lt=5),
    Gt(2),
    Meta(gt=1),
    Meta(ge=0),
    Meta(le=6),
    Field(multiple_of=2),
    Field(multiple_of=3),
]
SHAPES = {  # the interface's type, the implementation's type, and a value
    "plain": lambda a, b, n: (Annotated[int, a], Annotated[int, b], n),
    "wider": lambda a, b, n: (Annotated[int, a], Annotated[int, b] | None, n),
    "optional": lambda a, b, n: (Annotated[int, a] | None, None | Annotated[int, b], n),  # the order
    "tuple": lambda a, b, n: (tuple[int, Annotated[int, a]], Sequence[Annotated[int, b]], [n, n]),
    "items": lambda a, b, n: (list[Annotated[int, a]], Sequence[Annotated[int, b]], [n]),
    "values": lambda a, b, n: (dict[str, Annotated[int, a]], dict[str, Annotated[int, b]], {"key": n}),
}


@pytest.mark.slow
@pytest.mark.parametrize("shape", SHAPES)
def test_a_value_must_satisfy_the_constraints_of_both(shape):
    for notes in itertools.product(NOTES, repeat=2):
        merged = served_type(*SHAPES[shape](*notes, 0)[:2])
        for number in range(-3, 9):
            declared, own, value = SHAPES[shape](*notes, number)
            assert accepts(merged, value) == (accepts(declared, value) and accepts(own, value)), (
                notes,
                number,
            )


@pytest.mark.parametrize(("own", "valid"), [(Literal["a"], "a"), (pydantic.EmailStr, "ada@example.org")])
def test_a_stricter_type_of_text_is_enforced(own, valid):
    assert [accepts(served_type(str, own), text) for text in (valid, "b")] == [True, False]


@pytest.mark.parametrize(
    "own",
    [
        pydantic.Base64Str,
        pydantic.DirectoryPath,
        pydantic.UUID4,
        pydantic.SkipValidation[str],
        rpcfw.CallKind,
        uuid.UUID,
    ],
)
def test_a_type_that_would_change_the_value_is_an_error(own):
    with pytest.raises(rpcfw.InterfaceError, match="declare that type on the interface"):
        served_type(str, own)


class HasReal(Protocol):
    real: int


@pytest.mark.parametrize("own", [int, float, object, Any, int | str, int | None, SupportsInt, HasReal])
def test_an_implementation_may_accept_more_than_its_interface(own):
    assert served_type(int, own) is int


@pytest.mark.parametrize("note", [fastapi.File(), Field(alias="file")])
def test_a_stream_cannot_be_marked_as_a_field_of_a_form(note):
    with pytest.raises(rpcfw.InterfaceError, match="pass form=True to its route"):
        service_for(Annotated[AsyncIterator[bytes], note], object)


def test_the_items_of_a_stream_can_have_constraints_but_the_stream_cannot():
    assert not accepts(served_type(AsyncIterator[int], AsyncIterator[pydantic.PositiveInt]), 0)
    with pytest.raises(rpcfw.InterfaceError, match="put them on its items"):
        service_for(Annotated[AsyncIterator[int], Field(max_length=3)], object)


def test_a_constraint_that_cannot_be_resolved_is_an_error():
    with pytest.raises(rpcfw.InterfaceError, match="cannot enforce the annotation of 'renamed'"):
        served_type(int, "Annotated[int, Unknown(0)]")


async def test_the_dependencies_of_both_run_once_and_fill_parameters_by_name():
    ran = []

    def provider(name):
        return rpcfw.Depends(lambda: ran.append(name) or name, use_cache=False)

    guard, user, shared, own = map(provider, ["guard", "user", "shared", "own"])

    @rpcfw.service
    class Api(Protocol):
        async def run(self, a: str = guard, b: str = user, c: str = shared) -> str: ...

    class Service(Api):
        async def run(self, a: str = own, b: str = "", c: str = shared) -> str:
            return f"{a} {b} {c}"

    async with in_memory(Service()) as client:
        assert await client.stub(Api).run() == "own user shared"
    assert ran == ["guard", "own", "user", "shared"]


def with_provider(provider):
    @rpcfw.service
    class Tickets:
        async def cancel(self, number: int, guard: None = rpcfw.Depends(provider)) -> None: ...

    return Tickets()


def test_a_provider_that_expects_a_part_of_the_request_is_an_error():
    def read_tenant(tenant: Annotated[str, fastapi.Header()] = ""): ...

    with pytest.raises(rpcfw.InterfaceError, match=r"Header\(\) would never receive a value"):
        rpcfw.serve(with_provider(read_tenant))


def test_the_default_of_a_provider_cannot_have_the_name_of_an_argument():
    def find(number=0): ...

    with pytest.raises(rpcfw.InterfaceError, match=r"default for 'number'.*remove the default"):
        rpcfw.serve(with_provider(find))
    for fixed in (lambda number: None, lambda other=0: None, functools.partial(find, number=0)):
        rpcfw.serve(with_provider(fixed))


async def test_the_default_of_a_provider_may_have_the_name_of_a_dependency():
    @rpcfw.service
    class Search:
        async def find(self, limit: int = rpcfw.Depends(lambda limit=10: limit), text: str = "") -> int:
            return limit

    async with in_memory(Search()) as client:
        assert await client.stub(Search).find() == 10


def test_a_default_cannot_replace_the_dependency_in_an_annotation():
    @rpcfw.service
    class Api(Protocol):
        async def run(self) -> None: ...

    class Service(Api):
        async def run(self, user: Annotated[None, rpcfw.Depends(FIRST)] = rpcfw.Depends(SECOND)) -> None: ...

    class Repeated(Api):
        async def run(self, user: Annotated[None, rpcfw.Depends(FIRST)] = rpcfw.Depends(FIRST)) -> None: ...

    with pytest.raises(rpcfw.InterfaceError, match="use a second parameter"):
        rpcfw.serve(Service())
    rpcfw.serve(Repeated())


def test_a_batch_cannot_have_a_dependency():
    async def as_default(self, items, user=rpcfw.Depends(FIRST)): ...

    async def as_text(self, items, user: "Annotated[None, rpcfw.Depends(FIRST)]" = None): ...

    for method in (as_default, as_text):
        with pytest.raises(rpcfw.InterfaceError, match="move the Depends parameter to the remote method"):
            rpcfw.batched(max_size=1, max_wait_s=0, copy=False)(method)


@rpcfw.service
class Files:
    async def delete(self, dry_run: bool = False, guard: None = rpcfw.Depends(print)) -> None: ...


def test_an_override_must_repeat_or_replace_a_dependency():
    class Forgetful(Files):
        async def delete(self, dry_run: bool = False) -> None: ...

    class Fake(Files):
        async def delete(self, dry_run: bool = False, guard: None = rpcfw.Depends(lambda: None)) -> None: ...

    with pytest.raises(rpcfw.InterfaceError, match=r"without Depends\(print\).*with another provider"):
        rpcfw.serve(Forgetful())
    rpcfw.serve(Fake())


def test_an_override_cannot_change_a_default():
    class Careful(Files):
        async def delete(self, dry_run: bool = True, guard: None = rpcfw.Depends(print)) -> None: ...

    class Fixed(Files):
        async def delete(self, dry_run: bool, guard: None = rpcfw.Depends(print)) -> None: ...

    with pytest.raises(rpcfw.InterfaceError, match="default False instead of True"):
        rpcfw.serve(Careful())
    rpcfw.serve(Fixed())


def test_an_override_must_repeat_or_replace_a_constraint(caplog):
    def served_override(own):
        class Override(type(service_for(int, pydantic.PositiveInt))):
            async def run(self, value: own) -> None: ...

        return rpcfw.serve(Override()).specs[0].methods["run"].parameters[0].type

    with pytest.raises(rpcfw.InterfaceError, match="would drop the constraints"):
        served_override(int)
    assert not accepts(served_override(pydantic.PositiveInt), 0)
    assert not accepts(served_override(Any), 0)
    assert not caplog.text
    assert accepts(served_override(pydantic.NonNegativeInt), 0)
    assert "replaces the constraints" in caplog.text


def test_a_constraint_on_a_parameter_that_the_interface_lacks_is_an_error():
    class Service(type(service_for(int, int))):
        async def run(self, value: int, *, other: pydantic.PositiveInt) -> None: ...

    with pytest.raises(rpcfw.InterfaceError, match="'other' would not be validated"):
        rpcfw.serve(Service())


@pytest.mark.parametrize("note", [Field, Meta])
def test_the_patterns_and_lengths_of_both_apply(note):
    text = served_type(Annotated[str, note(pattern="^a")], Annotated[str, note(pattern="z$")])
    assert [accepts(text, each) for each in ("az", "a", "z")] == [True, False, False]
    items = served_type(
        Annotated[list[int], note(max_length=9)], Annotated[Sequence[int], note(max_length=1)]
    )
    assert [accepts(items, each) for each in ([1], [1, 2])] == [True, False]


@pytest.mark.parametrize("declared", [int, float])
def test_a_value_may_match_any_member_of_a_union(declared):
    merged = served_type(declared, pydantic.PositiveInt | Literal[-1])
    assert [accepts(merged, number) for number in (1, 0, -1)] == [True, False, True]


async def test_a_repeated_declaration_runs_once_and_in_the_order_of_the_interface():
    ran = []

    class Log:
        def __init__(self, name):
            self.name = name

        def __call__(self, value=None):
            ran.append(self.name)
            return value

    @rpcfw.service
    class Api(Protocol):
        async def run(
            self,
            n: Annotated[int, pydantic.AfterValidator(Log("n"))],
            a: None = rpcfw.Depends(Log("a")),
            b: None = rpcfw.Depends(Log("b")),
        ) -> None: ...

        async def validated(self, n: int) -> None: ...

    class Service(Api):
        async def run(
            self,
            n: Annotated[int, pydantic.AfterValidator(Log("n"))],
            a: None = rpcfw.Depends(Log("a")),
            b: None = rpcfw.Depends(Log("c")),
        ) -> None: ...

        @pydantic.validate_call
        async def validated(self, n: Annotated[int, pydantic.AfterValidator(Log("v"))]) -> None: ...

    async with in_memory(Service()) as client:
        await client.stub(Api).run(1)
        await client.stub(Api).validated(1)
    assert ran == ["n", "a", "b", "c", "v"]


def test_the_constraints_of_one_service_do_not_apply_to_another():
    @rpcfw.service
    class Limited(Protocol):
        async def run(self, value: pydantic.PositiveInt) -> None: ...

    class Both(type(service_for(int, int)), Limited): ...

    types = [spec.methods["run"].parameters[0].type for spec in rpcfw.serve(Both()).specs]
    assert [accepts(each, 0) for each in types] == [True, False]


def test_a_stored_argument_is_not_validated_again_by_the_implementation():
    service = service_for(int, Annotated[int, pydantic.AfterValidator(lambda euros: euros * 100)])
    plan = codec_of(rpcfw.serve(service).specs[0].methods["run"], stored=True).arguments
    assert plan.decode(plan.encode((100,))) == (100,)


class Count:
    calls = 0

    def __call__(self):
        self.calls += 1


FIRST, SECOND = Count(), Count()


async def test_two_named_providers_both_run(caplog):
    @rpcfw.service
    class Api(Protocol):
        async def run(self, guard: None = rpcfw.Depends(FIRST)) -> int: ...

    class Service(Api):
        async def run(self, guard: None = rpcfw.Depends(SECOND)) -> int:
            return FIRST.calls + SECOND.calls

    async with in_memory(Service()) as client:
        assert await client.stub(Api).run() == 2
    assert "share one provider" in caplog.text


@pytest.mark.parametrize("note", [pydantic.PlainSerializer(str.upper), pydantic.AfterValidator(str.upper)])
def test_a_serializer_or_validator_of_a_result_must_be_on_the_interface(note):
    def serve(declared):
        @rpcfw.service
        class Api(Protocol):
            async def run(self) -> declared: ...

        class Service(Api):
            async def run(self) -> Annotated[str, note]: ...

        rpcfw.serve(Service())

    with pytest.raises(rpcfw.InterfaceError, match="result would not run; declare it on the interface"):
        serve(str)
    serve(Annotated[str, note])


@pytest.mark.parametrize(
    ("declared", "own", "valid"),
    [
        (int | None, Annotated[int, Meta(gt=0)], None),
        (int | str, pydantic.PositiveInt | str, "text"),
        (int | float, pydantic.PositiveFloat, 1),
        (int | Literal["all"], Annotated[int, Meta(gt=0)] | Literal["all"], "all"),
        (Any, Annotated[int, Meta(gt=0)], 1),
        (int, Annotated[float, Meta(gt=0.0)], 1),
    ],
)
def test_a_constraint_applies_to_the_values_of_its_own_type(declared, own, valid):
    assert [accepts(served_type(declared, own), value) for value in (valid, 0)] == [True, False]


def test_a_dependency_that_a_decorator_hides_is_an_error():
    def get_owner(user: str = rpcfw.Depends(input)): ...

    with pytest.raises(rpcfw.InterfaceError, match="get_owner would never run"):
        rpcfw.serve(with_provider(lambda *arguments: get_owner(*arguments)))  # noqa: PLW0108  # it hides the signature


async def test_a_fake_needs_its_own_provider_to_replace_the_value_of_a_dependency():
    @rpcfw.service
    class Api(Protocol):
        async def run(self, database: str = rpcfw.Depends(lambda: "production")) -> str: ...

    class Fake(Api):
        async def run(self, database: str = "test") -> str:
            return database

    class Fixed(Api):
        async def run(self, database: str = rpcfw.Depends(lambda: "test")) -> str:
            return database

    with pytest.raises(rpcfw.InterfaceError, match="would not receive the dependency 'database'"):
        rpcfw.serve(Fake())
    async with in_memory(Fixed()) as client:
        assert await client.stub(Api).run() == "test"


def test_a_literal_does_not_change_the_class_of_an_enum():
    color = enum.StrEnum("Color", "red green")
    assert plan_of(served_type(color, Literal["red"])).decode(b"\xa3red") is color.red


@pytest.mark.parametrize(
    ("declared", "own"),
    [
        (list, list[list[pydantic.PositiveInt]]),
        (int | str, pydantic.PositiveInt),
        (str | None, uuid.UUID | None),
        (list[int], tuple[pydantic.PositiveInt, int]),
    ],
)
def test_values_that_a_constraint_cannot_reach_are_an_error(declared, own):
    with pytest.raises(rpcfw.InterfaceError, match="would not be validated as"):
        served_type(declared, own)


def test_functions_from_one_factory_are_alike_only_if_their_values_will_stay_equal():
    def holding(value):
        return equivalence_key(lambda: value)

    days, blocked = [datetime.timedelta(1) for _ in range(2)], [set(), set()]
    assert holding(days[0]) == holding(days[1])
    assert holding(blocked[0]) != holding(blocked[1])


@pytest.mark.parametrize("note", [Field, Meta])
def test_a_copy_of_a_validated_argument_need_not_satisfy_the_constraints_of_the_input(note):
    own = Annotated[str, pydantic.AfterValidator(lambda name: f"/data/{name}")]
    method = (
        rpcfw.serve(service_for(list[Annotated[str, note(max_length=5)]], list[own])).specs[0].methods["run"]
    )
    codec = codec_of(method, stored=True)
    assert [*codec.arguments.decode_stored(codec.encode_arguments((["/data/a"],)))] == [["/data/a"]]


class Doubled:
    def __get_pydantic_core_schema__(self, source, handler):
        return doubled().__get_pydantic_core_schema__(source, handler)


def doubled(**options):
    return pydantic.AfterValidator(lambda text: text * options.get("times", 2))


CODES = {"a": "aa"}


@pytest.mark.parametrize("note", [Doubled, doubled, lambda: pydantic.AfterValidator(CODES.get)])
def test_a_validator_and_its_limit_that_are_written_twice_apply_once(note):
    declared = Annotated[str, Field(max_length=1, description="A code"), note()]
    assert (
        plan_of(served_type(declared, Annotated[str, Field(max_length=1), note()])).decode(b"\xa1a") == "aa"
    )


def test_a_repeated_constraint_applies_to_the_output_of_a_new_validator():
    own = Annotated[str, pydantic.AfterValidator(str.strip), Field(min_length=1)]
    merged = served_type(Annotated[str, Field(min_length=1)], own)
    assert [accepts(merged, text) for text in (" a", " ")] == [True, False]


def test_a_repeated_constraint_applies_once_after_a_new_before_validator():
    notes = Field(max_length=1), doubled()
    own = Annotated[str, pydantic.BeforeValidator(str.strip), *notes]
    assert [accepts(served_type(Annotated[str, *notes], own), text) for text in (" a", "ab")] == [True, False]


def test_validators_with_different_tables_both_apply_although_the_tables_start_empty():
    def translated(table):
        return Annotated[str, pydantic.AfterValidator(lambda text: table[text])]

    first, second = {}, {}
    merged = served_type(translated(first), translated(second))
    first["a"], second["b"] = "b", "c"
    assert plan_of(merged).decode(b"\xa1a") == "c"


@pytest.mark.parametrize("least", [-1, 0, 1])
def test_a_parameter_marker_is_kept_if_it_repeats_a_constraint(least):
    merged = served_type(Annotated[int, Field(ge=0)], Annotated[int, fastapi.Query(ge=least)])
    assert isinstance(merged.__metadata__[-1], fastapi.params.Query)
    assert [accepts(merged, value) for value in (-1, 0, 1)] == [False, least < 1, True]


def test_a_validator_of_a_list_may_move_its_items_out_of_their_limits():
    declared = list[Annotated[str, Field(max_length=1)]]
    own = Annotated[declared, pydantic.AfterValidator(lambda items: [item * 2 for item in items])]
    codec = codec_of(rpcfw.serve(service_for(declared, own)).specs[0].methods["run"], stored=True)
    assert [*codec.arguments.decode_stored(codec.encode_arguments((["aa"],)))] == [["aa"]]


def test_an_override_can_repeat_a_default_of_nan():
    @rpcfw.service
    class Gauge:
        async def record(self, value: float = float("nan")) -> None: ...

    class Same(Gauge):
        async def record(self, value: float = float("nan")) -> None: ...

    class Other(Gauge):
        async def record(self, value: float = 0.0) -> None: ...

    rpcfw.serve(Same())
    with pytest.raises(rpcfw.InterfaceError, match=r"default nan instead of 0\.0"):
        rpcfw.serve(Other())


def test_an_implementation_can_expect_the_base_of_a_typed_dict():
    class Named(TypedDict):
        name: str

    class Person(Named):
        age: int

    class MaybeNamed(TypedDict, total=False):
        name: str

    rpcfw.serve(service_for(Person, Named))
    rpcfw.serve(service_for(Person | None, Named | None))
    for declared, own in ((Named, Person), (MaybeNamed, Named)):
        with pytest.raises(rpcfw.InterfaceError, match="would not be validated"):
            rpcfw.serve(service_for(declared, own))


async def test_a_decorator_can_call_a_helper_that_is_also_a_provider():
    def tenant_of(user: str = rpcfw.Depends(lambda: "ann")) -> str:
        return f"{user}'s shop"

    def audited(describe):
        def decorate(method):
            @functools.wraps(method)
            async def wrapper(*arguments):
                return describe(await method(*arguments))

            return wrapper

        return decorate

    @rpcfw.service
    class Shops:
        @audited(tenant_of)
        async def name(self) -> str:
            return "bob"

    async with rpcfw.serve(Shops()) as server, rpcfw.connect(server.endpoint) as client:
        assert await client.stub(Shops).name() == "bob's shop"
