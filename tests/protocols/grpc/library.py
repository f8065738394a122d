"""The .proto files of a library, and a grpcio server for them."""

import contextlib
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

from google.protobuf import descriptor_pool
from google.protobuf.descriptor_pb2 import FileDescriptorSet
from google.protobuf.message_factory import GetMessageClass

FILES = {
    "person.proto": """
        syntax = "proto2";
        package people;
        import "google/protobuf/timestamp.proto";
        message Person { optional string name = 1; optional google.protobuf.Timestamp born = 2; extensions 100 to 200; }
        extend Person { optional string nickname = 100; }
    """,
    "book.proto": """
        syntax = "proto3";
        package library;
        import "person.proto";
        import "google/protobuf/duration.proto";
        import "google/protobuf/struct.proto";
        import "google/protobuf/wrappers.proto";
        enum Cover { PAPER = 0; CLOTH = 1; }
        message Book {
            string title = 1;
            int64 copies = 2;
            float weight = 3;
            bytes scan = 4;
            Cover cover = 5;
            repeated people.Person authors = 6;
            map<int32, Cover> editions = 7;
            oneof source { string from = 8; bool gift = 9; }
            google.protobuf.Duration loan = 10;
            google.protobuf.Struct notes = 11;
            google.protobuf.Int32Value pages = 12;
            Book sequel = 13;
        }
    """,
    "library.proto": """
        syntax = "proto3";
        package library;
        import "book.proto";
        message Count { int32 n = 1; }
        service Books {
            rpc Echo(Book) returns (Book);
            rpc Up(Count) returns (stream Count);
            rpc Sum(stream Count) returns (Count);
            rpc Double(stream Count) returns (stream Count);
        }
    """,
}


def write_files(folder):
    for name, text in FILES.items():
        (folder / name).write_text(text)


def compile_pool(folder):
    write_files(folder)
    protoc = [
        sys.executable,
        "-m",
        "grpc_tools.protoc",
        "-I.",
        "--include_imports",
        "-oall.pb",
        "library.proto",
    ]
    subprocess.run(protoc, cwd=folder, check=True)
    pool = descriptor_pool.DescriptorPool()
    for file in FileDescriptorSet.FromString((folder / "all.pb").read_bytes()).file:
        pool.Add(file)
    return pool


@contextlib.contextmanager
def grpcio_server(pool, *, reflection=True, tls=None, health="SERVING"):
    """Yield the URL of a server that supports only v1alpha of reflection."""
    import grpc
    from grpc_health.v1 import health_pb2_grpc
    from grpc_health.v1.health import HealthServicer
    from grpc_reflection.v1alpha.reflection import enable_server_reflection

    book, count = (
        GetMessageClass(pool.FindMessageTypeByName(f"library.{name}")) for name in ("Book", "Count")
    )

    def echo(request, context):
        if request.title == "lost":
            context.abort(grpc.StatusCode.NOT_FOUND, "no such book")
        return request

    counts = count.FromString, count.SerializeToString
    handlers = {
        "Echo": grpc.unary_unary_rpc_method_handler(echo, book.FromString, book.SerializeToString),
        "Up": grpc.unary_stream_rpc_method_handler(
            lambda one, _: (count(n=n) for n in range(one.n)), *counts
        ),
        "Sum": grpc.stream_unary_rpc_method_handler(
            lambda many, _: count(n=sum(one.n for one in many)), *counts
        ),
        "Double": grpc.stream_stream_rpc_method_handler(
            lambda many, _: (count(n=2 * o.n) for o in many), *counts
        ),
    }
    with ThreadPoolExecutor(4) as threads:
        server = grpc.server(threads, [grpc.method_handlers_generic_handler("library.Books", handlers)])
        servicer = HealthServicer()
        servicer.set("", health)
        health_pb2_grpc.add_HealthServicer_to_server(servicer, server)
        if reflection:
            enable_server_reflection(
                ["library.Books", "library.Ghost", "grpc.health.v1.Health"], server, pool
            )
        if tls is None:
            url = f"grpc://127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        else:
            credentials = grpc.ssl_server_credentials([(tls.key.read_bytes(), tls.certificate.read_bytes())])
            url = f"grpcs://127.0.0.1:{server.add_secure_port('127.0.0.1:0', credentials)}"
        server.start()
        try:
            yield url
        finally:
            server.stop(None).wait()
