"""The ``google.api.http`` routes of .proto files. Only `rules` can be imported without protobuf."""
