"""`rpcfw gen --from-proto`: the errors of an enum with Kratos' options, and the warning about validation rules."""

import inspect

import pytest
from google.rpc.error_details_pb2 import ResourceInfo

import rpcfw
from rpcfw import Code, RpcError
from rpcfw.grpc import Grpc, error_info_of, error_with_details, error_with_reason
from rpcfw.http import Http
from rpcfw_codegen import generate_from_proto, write
from tests.codegen.conftest import FIXTURES
from tests.protocols.http.raw import serving

PROTOS = FIXTURES / "protos"
OPTIONS = 'import "google/protobuf/descriptor.proto";'
IMPORTS = {
    "labels.proto": f"""package labels; {OPTIONS}
        extend google.protobuf.EnumOptions {{ int32 width = 1108; }}
        extend google.protobuf.EnumValueOptions {{ string code = 1109; }}""",
    "validate/validate.proto": f"""package validate; {OPTIONS} message Rules {{ uint64 min_len = 1; }}
        extend google.protobuf.FieldOptions {{ Rules rules = 1071; }}
        extend google.protobuf.OneofOptions {{ bool required = 1071; }}""",
    "buf/validate/validate.proto": f"""package buf.validate; {OPTIONS} message Rules {{ bool required = 1; }}
        extend google.protobuf.FieldOptions {{ Rules field = 1159; }}
        extend google.protobuf.MessageOptions {{ Rules message = 1159; }}""",
}


def generated(project, **texts):
    """Generate the package `api` for one .proto file per argument, and return the warnings."""
    sources = {f"{name}.proto": f"package demo; {text}" for name, text in texts.items()}
    for name, text in (IMPORTS | sources).items():
        project.module(name, text, head='syntax = "proto3";\n')
    paths = [project.root / name for name in sources]
    files, warnings = generate_from_proto(paths, project.root / "api", [project.root, PROTOS])
    write(files)
    return warnings


def functions_of(module):
    return [name for name, value in vars(module).items() if inspect.isfunction(value)]


@pytest.fixture
def reasons(project):
    files, warnings = generate_from_proto([PROTOS / "reasons.proto"], project.root / "api")
    assert warnings == []
    write(files)
    return project.load("api.reasons")


def test_each_value_with_a_status_gets_a_constructor_and_a_predicate(reasons):
    long_name = "the_verification_code_for_the_second_factor_has_expired"
    stems = ["user_not_found", "login_failed", "invalid_name", long_name, "invalid_name_"]
    assert functions_of(reasons) == [f"{kind}_{stem}" for stem in stems for kind in ("error", "is")]
    assert reasons.error_user_not_found.__doc__.startswith('Nobody has this "ID".')
    assert reasons.is_user_not_found.__doc__.startswith('Nobody has this "ID".')

    error = reasons.error_invalid_name()
    assert [name for name in functions_of(reasons)[1::2] if getattr(reasons, name)(error)] == [
        "is_invalid_name"
    ]
    assert not reasons.is_invalid_name(ValueError("InvalidName"))
    assert not reasons.is_invalid_name(None)


async def test_callers_of_every_protocol_get_the_reason(reasons):
    @rpcfw.service("demo.Users")
    class Users:
        async def fail(self, stem: str) -> None:
            raise getattr(reasons, f"error_{stem}")("no luck", {"id": "7"})

    expected = {
        "user_not_found": (Code.NOT_FOUND, 404),
        "login_failed": (Code.INTERNAL, 500),
        "invalid_name": (Code.INVALID_ARGUMENT, 422),
    }
    async with serving(Users(), listen="tcp://127.0.0.1:0", protocols=[Grpc(), Http()]) as site:
        native = site.server.endpoint.address
        for stem, (code, status) in expected.items():
            assert (await site.ask("/demo.Users/fail", {"stem": stem})).status == status
            for url in (native, native.replace("tcp", "grpc")):
                async with rpcfw.connect(url) as client:
                    with pytest.raises(RpcError) as caught:
                        await client.stub(Users).fail(stem)
                assert (caught.value.code, caught.value.message) == (code, "no luck")
                assert getattr(reasons, f"is_{stem}")(caught.value)
                assert error_info_of(caught.value).metadata == {"id": "7"}


@pytest.mark.parametrize("status", [200, 600])
def test_a_status_that_http_cannot_send_for_an_error_becomes_500(project, status):
    text = f'import "errors/errors.proto"; enum Reason {{ ODD = 0 [(errors.code) = {status}]; }}'
    (warning,) = generated(project, reasons=text)
    assert f"demo.Reason.ODD: {status} is not an HTTP error status" in warning
    reasons = project.load("api.reasons")
    assert reasons.error_odd().code is Code.INTERNAL
    assert reasons.is_odd(reasons.error_odd())


def test_other_options_with_the_same_numbers_generate_no_function(project):
    text = 'import "labels.proto"; enum Size { option (labels.width) = 500; S = 0 [(labels.code) = "s"]; }'
    assert generated(project, sizes=text) == []
    assert functions_of(project.load("api.sizes")) == []


def test_an_error_without_a_readable_reason_has_an_empty_one():
    broken = [["google.rpc.ErrorInfo", b"\xff"]]
    errors = [RpcError(Code.INTERNAL, "", {"grpc_details": details}) for details in (broken, 7, [[]], ["ab"])]
    for error in [*errors, error_with_details(Code.INTERNAL, "", ResourceInfo(resource_type="A"))]:
        assert error_info_of(error).reason == ""


def test_invalid_arguments_of_a_constructor_are_named():
    with pytest.raises(ValueError, match="from 400 to 599, got 200"):
        error_with_reason("FINE", 200)
    with pytest.raises(TypeError, match=r"got 'id': 7; convert it with str\(\)"):
        error_with_reason("GONE", 404, "", {"id": 7})


@pytest.mark.parametrize(
    ("imported", "body"),
    [
        ("validate", "message Inner { string name = 1 [(validate.rules).min_len = 3]; }"),
        ("validate", "oneof id { option (validate.required) = true; string name = 1; }"),
        ("buf/validate", "string name = 1 [(buf.validate.field).required = true];"),
        ("buf/validate", "option (buf.validate.message).required = true;"),
    ],
)
def test_validation_rules_get_one_warning(project, imported, body):
    head = f'import "{imported}/validate.proto";'
    texts = {name: f"{head} message {name.upper()} {{ {body} }}" for name in "ab"}
    (warning,) = generated(project, **texts, c=f"{head} message C {{ string name = 1 [deprecated = true]; }}")
    assert "does not enforce the validate.rules and buf.validate options in a.proto, b.proto;" in warning
    assert "handler" in warning
