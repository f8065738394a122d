"""The gRPC server and client, with gRPC-Web and Connect for browsers."""

from importlib.util import find_spec

# "google" precedes its subpackages, because `find_spec` raises an error if a parent package is missing.
for _name in ("ngh2", "google", "google.protobuf", "google.rpc"):
    if find_spec(_name) is None:
        raise ImportError("gRPC requires the grpc extra; run `pip install 'rpcfw[grpc]'`", name=_name)
