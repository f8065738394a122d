"""Serve your services over gRPC, gRPC-Web and Connect. To call a gRPC server, pass a ``grpc://`` URL to `connect`.

Example:
    ```python
    server = rpcfw.serve(Greeter(), protocols=[rpcfw.grpc.Grpc()])
    ```
"""

from rpcfw._protocols.grpc.server.metadata import add_trailers, metadata_values, send_headers
from rpcfw._protocols.grpc.server.protocol import Grpc
from rpcfw._protocols.grpc.status import details_of, error_with_details

__all__ = ["Grpc", "add_trailers", "details_of", "error_with_details", "metadata_values", "send_headers"]
