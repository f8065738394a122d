"""The parts of an HTTP operation: its path, query string, body, form and result.

Each module has a small class that describes a part. The codec and the OpenAPI document both read these objects. If a
part needs decoders, its module also has a reader, which only a server creates.
"""
