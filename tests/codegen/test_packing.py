"""Generated dataclasses outside a call: serialized, parsed and packed."""

import importlib
import random

import pytest
from google.protobuf.message_factory import GetMessageClass
from google.rpc.error_details_pb2 import ResourceInfo

import rpcfw
from rpcfw.grpc import Empty, FieldMask, details_of, error_with_details, pack, parse, serialize, unpack
from rpcfw_codegen import generate_from_proto, write
from tests.codegen.test_from_proto import fill, generated, method_of, zoo

__all__ = ["generated", "zoo"]


def test_random_messages_match_protobuf(zoo):
    rng, cls = random.Random(1), GetMessageClass(method_of(zoo, "Echo").descriptor.input_type)
    for _ in range(30):
        fill(expected := cls(), rng, 0)
        value = parse(expected.SerializeToString(), zoo.Everything)
        for found in (cls.FromString(serialize(value)), unpack(pack(value), cls)):
            assert found.SerializeToString(deterministic=True) == expected.SerializeToString(
                deterministic=True
            )
        assert unpack(pack(value), zoo.Names) is None


def test_every_kind_of_message_is_an_error_detail(zoo):
    for message in (
        zoo.Everything.Book(),
        zoo.Scalars(c=3),
        ResourceInfo(owner="a"),
        Empty(),
        FieldMask(["a"]),
    ):
        error = error_with_details(rpcfw.Code.ABORTED, "", message, pack(message))
        assert [unpack(each, type(message)) for each in details_of(error)] == [message] * 2


def test_an_any_from_another_file_is_converted_to_json_and_back(zoo, tmp_path, monkeypatch):
    (tmp_path / "far.proto").write_text('syntax = "proto3"; package far; message Away { string owner = 1; }')
    write(generate_from_proto([tmp_path / "far.proto"], tmp_path / "far_api")[0])
    monkeypatch.syspath_prepend(tmp_path)
    method = method_of(zoo, "Echo")
    for cls in (importlib.import_module("far_api.far").Away, ResourceInfo):
        value = zoo.Everything(known=zoo.WellKnown(any=pack(cls(owner="a"))))
        text = method.result_to_json(serialize(value))
        assert b'"owner": "a"' in text
        assert parse(method.request_from_json(text), zoo.Everything) == value


def test_errors_name_the_problem(zoo):
    with pytest.raises(ValueError, match=r"Scalars: c: .*out of range"):
        serialize(zoo.Scalars(c=2**31))
    with pytest.raises(ValueError, match="cannot parse Scalars"):
        parse(b"\xff", zoo.Scalars)
    with pytest.raises(TypeError, match="dict is not a protobuf message"):
        pack({})
