"""`rpcfw call` and grpcurl against a grpcio server with only reflection v1alpha, which lacks an options import."""

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorSet
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from tests.tools import program

pytestmark = [pytest.mark.slow, pytest.mark.integration]
FILES = {
    "options.proto": """import "google/protobuf/descriptor.proto";
        extend google.protobuf.FieldOptions { bool secret = 50000; }""",
    "other.proto": "message Other { int64 big_number = 1; }",
    "jobs.proto": """import "options.proto"; import "google/protobuf/any.proto";
        import "google/protobuf/duration.proto"; import "google/protobuf/field_mask.proto";
        enum Kind { SLOW = 0; FAST = 1; }
        message Job {
            int64 job_id = 1 [(secret) = true]; google.protobuf.Duration run_for = 2; Kind kind = 3; bytes blob = 4;
            google.protobuf.Any extra = 5; google.protobuf.FieldMask mask = 6; Job next_job = 7; double rate = 8;
        }
        service Jobs { rpc Echo(Job) returns (Job); rpc Chat(stream Job) returns (stream Job); }""",
}
JOB = {
    "jobId": str(2**62 + 1),
    "runFor": "600.000000001s",
    "kind": "FAST",
    "nextJob": {"runFor": "0s", "rate": "-Infinity"},
    "extra": {"@type": "type.googleapis.com/p.Job", "jobId": "1"},
}
RECEIVED = []


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    folder = tmp_path_factory.mktemp("jobs")
    for name, text in FILES.items():
        (folder / name).write_text(f'syntax = "proto3"; package p; {text}')
    protoc = [sys.executable, "-m", "grpc_tools.protoc", "-I.", "--include_imports", "-oall.pb", *FILES]
    subprocess.run(protoc, cwd=folder, check=True)
    files = {file.name: file for file in FileDescriptorSet.FromString((folder / "all.pb").read_bytes()).file}
    files |= {"p.Jobs": files["jobs.proto"], "p.Job": files["jobs.proto"], "p.Other": files["other.proto"]}
    del files["options.proto"]

    class Reflection:
        def ServerReflectionInfo(self, requests, context):  # the name in the .proto file
            for request in requests:
                response = reflection_pb2.ServerReflectionResponse()
                if request.HasField("list_services"):
                    response.list_services_response.service.add(name="p.Jobs")
                elif file := files.get(request.file_by_filename or request.file_containing_symbol):
                    response.file_descriptor_response.file_descriptor_proto.append(file.SerializeToString())
                else:
                    response.error_response.error_code = 5
                yield response

    handlers = {
        "Echo": grpc.unary_unary_rpc_method_handler(lambda data, _: RECEIVED.append(data) or data),
        "Chat": grpc.stream_stream_rpc_method_handler(lambda items, _: items),
    }
    with ThreadPoolExecutor(4) as threads:
        server = grpc.server(threads, [grpc.method_handlers_generic_handler("p.Jobs", handlers)])
        reflection_pb2_grpc.add_ServerReflectionServicer_to_server(Reflection(), server)
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        yield f"grpc://127.0.0.1:{port}"
        server.stop(None).wait()


def test_list_and_describe_do_not_need_the_options(rpcfw, url):
    assert json.loads(rpcfw("list", url, "--json").out)[0]["methods"] == ["Echo", "Chat"]
    assert "run_for" in rpcfw("describe", url, "p.Jobs").out


def test_data_gives_the_same_reply_as_grpcurl(rpcfw, url):
    job = {**JOB, "blob": "/wA=", "extra": {"@type": "type.googleapis.com/p.Other", "bigNumber": "7"}}
    command = [
        program("grpcurl"),
        "-plaintext",
        "-d",
        json.dumps(job),
        url.removeprefix("grpc://"),
        "p.Jobs/Echo",
    ]
    done = rpcfw("call", url, "p.Jobs/Echo", "-d", json.dumps(job), "--timeout", "100000")
    assert not done.err
    assert json.loads(done.out) == json.loads(subprocess.check_output(command, timeout=40)) == job
    done = rpcfw("call", url, "p.Jobs/Chat", "-d", "@", stdin=json.dumps(job, indent=1) + " {}\n")
    assert [*map(json.loads, done.out.splitlines())] == [job, {}]


def test_ordinary_arguments_accept_the_json_forms_of_protobuf(rpcfw, url):
    job = {**JOB, "mask": "kind,runFor"}
    pairs = [
        f"{name}={value if isinstance(value, str) else json.dumps(value)}" for name, value in job.items()
    ]
    for arguments in (["-d", json.dumps(job)], [json.dumps(job)], pairs):
        assert not rpcfw("call", url, "p.Jobs/Echo", *arguments).err
    assert RECEIVED[-1] == RECEIVED[-2] == RECEIVED[-3]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["-d", "{} {}"], "takes one message"),
        (["-d", "{"], "invalid --data"),
        (["-d", "[]"], "invalid --data"),
        (["-d", '{"nope": 1}'], "nope"),
        (["-d", '{"extra": {"@type": "a/p.Gone"}}'], "cannot describe the type 'p.Gone'"),
        (["-d", "{}", "jobId=1"], "remove the other arguments"),
        (['{"jobId": 1, "job_id": 2}'], "the same field"),
        (["jobId=1", "job_id=2"], "duplicate argument"),
    ],
)
def test_an_invalid_request_is_a_usage_error(rpcfw, url, arguments, message):
    done = rpcfw("call", url, "p.Jobs/Echo", *arguments)
    assert (done.code, message in done.err) == (2, True), done.err


def test_the_other_forms_of_grpcurl_are_accepted_and_invalid_base64_is_not(rpcfw, url):
    done = rpcfw("call", url, "p.Jobs/Echo", "-d", '{"mask": {"paths": ["job_id"]}, "runFor": "1h"}')
    assert json.loads(done.out) == {"mask": "jobId", "runFor": "3600s"}
    assert "blob is not valid base64" in rpcfw("call", url, "p.Jobs/Echo", "-d", '{"blob": "!"}').err


def test_a_mask_without_a_standard_json_form_is_sent(rpcfw, url):
    rpcfw("call", url, "p.Jobs/Echo", "-d", '{"nextJob": {"mask": {"paths": ["line_1"]}}}')
    assert RECEIVED[-1].endswith(b"line_1")
