"""Builds the lines about gRPC that `rpcfw run` prints at startup: the URL and a grpcurl command."""

from __future__ import annotations

import json
import shlex

from google.protobuf import json_format
from google.protobuf.message_factory import GetMessageClass

from rpcfw._cli.samples import Sampler, simplest_method
from rpcfw._cli.values import ValueReader
from rpcfw._core.codec import encode_value
from rpcfw._core.interface import ServiceSpec, service_schema
from rpcfw._core.method_codec import codec_of
from rpcfw._protocols.protobuf.method import proto_method
from rpcfw.grpc import Grpc


def grpc_hint(grpc: Grpc, specs: list[ServiceSpec], tls_options: str, *, uses_tokens: bool) -> list[str]:
    """Return the lines to print for a running server.

    Args:
        grpc: The server's gRPC protocol.
        specs: The services that the example may call.
        tls_options: The TLS options of `rpcfw call` for the gRPC address.
        uses_tokens: Whether callers authenticate with a bearer token.
    """
    urls = [f"{url}?protocol=grpc" if url.startswith("unix:") else url for url in grpc.endpoints]
    lines = [f"gRPC: {', '.join(urls)}"]
    if not (specs and grpc.has_reflection):
        return lines
    url = grpc.endpoints[0].replace("//0.0.0.0:", "//127.0.0.1:").replace("//[::]:", "//[::1]:")
    scheme, _, address = url.partition("://")
    options = " -plaintext"
    if scheme == "grpcs":
        options = tls_options.replace(" --ca ", " -cacert ").replace(
            " --cert CERTIFICATE", " -cert CERT -key KEY"
        )
    if uses_tokens:  # reflection requires the token, even if the method is public
        options += ' -H "Authorization: Bearer $TOKEN"'
    address = url if scheme == "unix" else address
    try:
        path, request = _sample(specs[0])
        arguments = ["-d", request, address, path]
    except Exception:  # the example does not satisfy the method's constraints or validators
        arguments = [address, "describe", specs[0].name]
    return [*lines, f"with grpcurl: grpcurl{options} {shlex.join(arguments)}"]


def _sample(spec: ServiceSpec) -> tuple[str, str]:
    """Return the gRPC name of the simplest method of a service, and a request for it in protobuf's JSON format."""
    schema = service_schema(spec)
    method, definitions = simplest_method(schema), schema["definitions"]
    # The empty string is the value's path, which only appears in error messages.
    values = {
        each["name"]: ValueReader(definitions).from_json(
            Sampler(definitions).of(each["type"]), each["type"], ""
        )
        for each in method["parameters"]
        if each["required"] and not each.get("stream")
    }
    declared = spec.methods[method["name"]]
    native, codec = codec_of(declared), proto_method(declared)
    # A round trip through the native codec turns the plain values into the declared Python types.
    arguments = native.arguments.decode(encode_value(values))
    data = codec.encode_request(
        native.with_stream(arguments, None) if declared.kind.streams_in else arguments
    )
    message = GetMessageClass(codec.descriptor.input_type).FromString(data)
    request = json_format.MessageToDict(message, preserving_proto_field_name=True)
    # grpcurl takes the method's path without the leading slash.
    return codec.path[1:], json.dumps(request, ensure_ascii=False, separators=(",", ":"))
