"""A grid of loads over the native protocol, gRPC and HTTP, compared by failures, waits, CPU time and memory."""
