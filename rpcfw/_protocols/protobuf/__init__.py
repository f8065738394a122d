"""Maps interfaces to protobuf descriptors, and converts between Python values and protobuf messages.

This package does no network I/O. protobuf's own runtime parses and serializes all messages.
"""
