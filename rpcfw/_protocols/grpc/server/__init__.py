"""Serves RPC methods over gRPC, gRPC-Web and Connect."""
