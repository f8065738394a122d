"""Compares rpcfw with grpcio on links with latency and limited bandwidth."""
