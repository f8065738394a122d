"""`rpcfw gen --from-proto`: generated interfaces, compared with protobuf's own classes."""

import importlib
import random
import struct
import sys
from pathlib import Path

import pytest
from google.protobuf.message_factory import GetMessageClass

import rpcfw
import rpcfw.grpc
from rpcfw._core.codec import MessageError
from rpcfw._core.method_codec import codec_of
from rpcfw._protocols.protobuf.method import MessageTooLarge, proto_method
from rpcfw_codegen import CodegenError, generate_from_proto, stale, write
from tests.codegen.conftest import FIXTURES, REPOSITORY, run_tool
from tests.protocols.http.raw import serving

ZOO = FIXTURES / "protos/zoo/zoo.proto"


@pytest.fixture(scope="module")
def generated(tmp_path_factory):
    root = tmp_path_factory.mktemp("generated")
    files, warnings = generate_from_proto([ZOO], root / "zoo_api")
    write(files)
    return root, warnings


@pytest.fixture(scope="module")
def zoo(generated):
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(generated[0])
        yield importlib.import_module("zoo_api.zoo.zoo")
    for name in [name for name in sys.modules if name.startswith("zoo_api")]:
        del sys.modules[name]


def method_of(zoo, name):
    return proto_method(rpcfw.spec_of(zoo.Zoo).methods[name])


def random_scalar(field, rng):
    if field.enum_type:
        known = [value.number for value in field.enum_type.values]
        return rng.choice(known + [77, -(2**31)] * (field.enum_type.name not in ("Era", "NullValue")))
    integers = {
        field.CPPTYPE_INT32: (-(2**31), 2**31 - 1),
        field.CPPTYPE_INT64: (-(2**63), 2**63 - 1),
        field.CPPTYPE_UINT32: (0, 2**32 - 1),
        field.CPPTYPE_UINT64: (0, 2**64 - 1),
    }
    if limits := integers.get(field.cpp_type):
        return rng.choice([0, 1, *limits, rng.randint(*limits)])
    return rng.choice(
        {
            field.TYPE_BOOL: [False, True],
            field.TYPE_STRING: ["", "a", "é\0😀"],
            field.TYPE_BYTES: [b"", rng.randbytes(5)],
            field.TYPE_DOUBLE: [0.0, -0.0, 3.0, 1e300, rng.random(), float("-inf")],
            field.TYPE_FLOAT: [0.0, struct.unpack("f", struct.pack("f", rng.random()))[0], float("inf")],
        }[field.type]
    )


def fill(message, rng, depth):
    """Set random fields of one of protobuf's own messages."""
    descriptor = message.DESCRIPTOR
    message.SetInParent()
    if descriptor.name == "Timestamp":
        return message.FromMicroseconds(rng.randint(-(10**16), 10**17))
    if descriptor.name == "Duration":
        return message.FromMicroseconds(rng.randint(-(10**17), 10**17))
    if descriptor.name == "Value":
        message.bool_value = True
    for field in descriptor.fields:
        if field.name == "null_value" or (not field.is_required and rng.random() > 0.7 - depth / 6):
            continue
        container, inner = getattr(message, field.name), field.message_type
        for _ in range(rng.randint(1, 2)):
            if inner and inner.GetOptions().map_entry:
                key = random_scalar(inner.fields[0], rng)
                if inner.fields[1].message_type:
                    fill(container[key], rng, depth + 1)
                else:
                    container[key] = random_scalar(inner.fields[1], rng)
            elif inner:
                fill(container.add() if field.is_repeated else container, rng, depth + 1)
            elif field.is_repeated:
                container.append(random_scalar(field, rng))
            else:
                setattr(message, field.name, random_scalar(field, rng))
    return None


@pytest.mark.parametrize("seed", range(4))
def test_random_messages_match_protobuf_and_survive_the_native_codec(zoo, seed):
    rng, method = random.Random(seed), method_of(zoo, "Echo")
    native = codec_of(rpcfw.spec_of(zoo.Zoo).methods["Echo"]).result
    cls = GetMessageClass(method.descriptor.input_type)
    for _ in range(60):
        expected = cls()
        fill(expected, rng, 0)
        (value,) = method.decode_request(expected.SerializeToString())
        for name in "abcdefghijklmno" if value.scalars else "":
            assert getattr(value.scalars, name) == getattr(expected.scalars, name)
        assert value.kinds == list(expected.kinds)
        assert value.maybe == (expected.maybe if expected.HasField("maybe") else None)
        canonical = expected.SerializeToString(deterministic=True)
        for data in (
            method.encode_request((value,)),
            method.encode_result(native.decode(native.encode(value))),
        ):
            assert cls.FromString(data).SerializeToString(deterministic=True) == canonical


def test_defaults_encode_to_nothing_and_unknown_fields_are_ignored(zoo):
    method = method_of(zoo, "Echo")
    value = zoo.Everything(inner=zoo.Everything.Book(), names=zoo.Names())
    assert method.encode_result(value) == b"\x12\x00\xa2\x01\x00"
    assert method.decode_result(b"\xf8\x07\x01") == zoo.Everything()


def test_unknown_enum_values_are_kept(zoo):
    kind = method_of(zoo, "Echo").decode_result(b"\x38\x4d").maybe_kind
    assert (type(kind), kind, kind.name) == (zoo.Kind, 77, "UNKNOWN_77")


def test_values_that_the_message_cannot_hold_are_rejected(zoo):
    record = importlib.import_module("zoo_api.zoo.common_types.legacy").Record
    for fields, problem in [
        ({"text": "", "kind": zoo.Kind.real_}, "only one field of a oneof"),
        ({"scalars": zoo.Scalars(c=2**31)}, r"scalars\.c: .*out of range"),
        ({"ratios": [1e39]}, "ratios: .*too large"),
        ({"record": record()}, "missing required fields"),
    ]:
        with pytest.raises(MessageError, match=problem):
            method_of(zoo, "Echo").encode_result(zoo.Everything(**fields))


def test_a_flood_of_groups_is_rejected(zoo):
    with pytest.raises(MessageTooLarge):
        method_of(zoo, "Echo").decode_request(b"\xaa\x01\x80\x80\x40" + b"\x33\x34" * 2**19)


def test_methods_keep_their_paths_kinds_and_comments(zoo):
    spec = rpcfw.spec_of(zoo.Zoo)
    assert [(method.attribute, method.kind.value) for method in spec.methods.values()] == [
        ("echo", "unary"),
        ("import_", "client stream"),
        ("list", "server stream"),
        ("service_", "bidirectional"),
        ("get_http_code", "unary"),
    ]
    assert method_of(zoo, "GetHTTPCode").path == "/zoo.v1.Zoo/GetHTTPCode"
    assert (spec.doc, spec.methods["Echo"].doc) == ('Keeps "animals".', "Returns its request.")
    assert spec.methods["List"].idempotent


def test_well_known_types_can_be_requests_and_results(zoo):
    code, service, upload = (method_of(zoo, name) for name in ("GetHTTPCode", "Service", "Import"))
    assert (code.decode_request(b"\x0a\x01a"), code.encode_result(7)) == (("a",), b"\x08\x07")
    assert service.decode_item(b"\x08\x3c").isoformat() == "1970-01-01T00:01:00+00:00"
    assert service.decode_result(service.encode_result({"a": [None]})) == {"a": [None]}
    assert (upload.decode_request(b""), upload.decode_result(b"")) == ((), rpcfw.grpc.Empty())


@pytest.mark.parametrize(
    ("target", "body", "fields"),
    [
        ("GET /v1/shelves/1/books/a%20b?book.pages=3&tags=x&tags=y&kind=9", b"",
         {"book": {"name": "shelves/1/books/a b", "pages": 3}, "tags": ["x", "y"], "kind": 9}),
        ("GET /v1/any/pages/7", b"", {"from_": 7}),
        ("PATCH /v1/files/a/b:edit?from_=1", b'{"pages": 2}', {"book": {"name": "files/a/b", "pages": 2}, "from_": 1}),
        ("POST /v1/pages/7", b'{"from_": 1, "tags": ["x"]}', {"from_": 7, "tags": ["x"]}),
        ("POST /v1/pages/8", b"", {"from_": 8}),
        ("POST /zoo.v1.Library/Find", b'{"request": {"kind": 1}}', {"kind": 1}),
    ],
)  # fmt: skip
async def test_http_annotations_become_routes(zoo, target, body, fields):
    class Library(zoo.Library):
        async def find(self, request):
            return request

    async with serving(Library()) as site:
        response = await site.ask(target, body)
    assert response.json() == {"book": None, "from_": 0, "tags": [], "kind": 0} | fields


def test_routes_appear_in_the_openapi_document(zoo):
    operation = rpcfw.http.openapi(zoo.Library, zoo.Zoo)["paths"][
        "/v1/shelves/{book_name_1}/books/{book_name_2}"
    ]
    names = [parameter["name"] for parameter in operation["get"]["parameters"]]
    assert names == ["book_name_1", "book_name_2", "book.pages", "from_", "tags", "kind"]


def test_annotations_that_cannot_be_mapped_are_reported(generated):
    custom, repeated = generated[1]
    assert "zoo.v1.Library.Find" in custom
    assert "the type of tags cannot be used in a path" in repeated


@pytest.mark.integration
def test_generated_code_passes_mypy(generated, monkeypatch):
    monkeypatch.setenv("MYPYPATH", str(REPOSITORY))
    root = generated[0]
    write(generate_from_proto([FIXTURES / "protos/reasons.proto"], root / "reasons_api")[0])
    packages = ["zoo_api", "reasons_api"]
    assert "Success" in run_tool("mypy", "--strict", "--follow-imports=silent", *packages, cwd=root)
    run_tool("ruff", "check", "--select=E,F,I", "--line-length=120", "reasons_api", cwd=root)


def test_generating_again_changes_nothing(generated):
    assert stale(generate_from_proto([ZOO], generated[0] / "zoo_api", [FIXTURES / "protos"])[0]) == []


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le"])
def test_files_saved_by_windows_tools_are_read(tmp_path, encoding):
    for name, text in [("a", 'import "b.proto";\nmessage A { B b = 1; }'), ("b", "// Café\nmessage B {}")]:
        (tmp_path / f"{name}.proto").write_text(f'syntax = "proto3";\n{text}\n', encoding, newline="\r\n")
    files, _ = generate_from_proto([tmp_path / "a.proto"], Path("api"))
    assert '"""Café"""' in {file.path.name: file.text for file in files}["b.py"]


@pytest.mark.parametrize(("encoding", "comment"), [("cp1252", "Café"), ("cp1251", "Заказ"), ("gbk", "茶叶")])
def test_a_file_in_a_legacy_encoding_is_rejected_with_its_line(tmp_path, encoding, comment):
    (tmp_path / "a.proto").write_text(f'syntax = "proto3";\n// {comment}\nmessage A {{}}\n', encoding)
    with pytest.raises(CodegenError, match=r"a\.proto: line 2: not UTF-8; save it as UTF-8"):
        generate_from_proto([tmp_path / "a.proto"], Path("api"))


def test_cr_ends_a_line_only_in_files_that_mostly_use_it(tmp_path):
    lines = [
        "// Shop",
        'syntax = "proto3";',
        'import "b.proto";',
        "// An order",
        "message A { B b = 1; }",
        "",
    ]
    (tmp_path / "a.proto").write_text("\r".join(lines) + "\n", newline="")
    (tmp_path / "b.proto").write_text('syntax = "proto3";\n// A stray\rreturn\nmessage B {}\n', newline="")
    files, _ = generate_from_proto([tmp_path / "a.proto"], Path("api"))
    texts = {file.path.name: file.text for file in files}
    assert 'class A:\n    """An order"""' in texts["a.py"]
    assert "class B:" in texts["b.py"]


def test_errors_name_the_file_and_line(tmp_path):
    (tmp_path / "a.proto").write_text('syntax = "proto3";\nimport "missing.proto";\n')
    with pytest.raises(CodegenError, match=r"(?s)a\.proto:2:1: .*with -I"):
        generate_from_proto([tmp_path / "a.proto"], tmp_path)
    with pytest.raises(CodegenError, match=r"cannot read .*b\.proto"):
        generate_from_proto([tmp_path / "b.proto"], tmp_path)
