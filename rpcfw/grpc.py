"""Serve your services over gRPC, gRPC-Web and Connect. To call a gRPC server, pass a ``grpc://`` URL to `connect`.

Example:
    ```python
    server = rpcfw.serve(Greeter(), protocols=[rpcfw.grpc.Grpc()])
    ```
"""

from rpcfw._core.call import metadata_values
from rpcfw._imports import _keeper
from rpcfw._protocols.grpc.existing import interface_of
from rpcfw._protocols.grpc.server.metadata import add_trailers, send_headers
from rpcfw._protocols.grpc.server.protocol import Grpc
from rpcfw._protocols.grpc.status import details_of, error_info_of, error_with_details, error_with_reason
from rpcfw._protocols.http.routing.markers import HttpRule
from rpcfw._protocols.protobuf.messages import AnyMessage, Empty, FieldMask, ProtoDescriptors, ProtoEnum
from rpcfw._protocols.protobuf.packing import pack, parse, serialize, unpack
from rpcfw._server.servicers.adapter import from_servicer

__all__ = [
    "AnyMessage",
    "Empty",
    "FieldMask",
    "Grpc",
    "HttpRule",
    "ProtoDescriptors",
    "ProtoEnum",
    "add_trailers",
    "details_of",
    "error_info_of",
    "error_with_details",
    "error_with_reason",
    "from_servicer",
    "interface_of",
    "metadata_values",
    "pack",
    "parse",
    "send_headers",
    "serialize",
    "unpack",
]

_keeper.keep(__name__)  # restores this module if a test resets `sys.modules`
