"""A Python service that a Node client calls over gRPC."""
