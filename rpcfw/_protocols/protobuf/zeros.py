"""Makes the messages of Python interfaces include their required zeros, which protobuf would omit.

If a sender declares `count: int` and the receiver `count: int = 5`, an omitted 0 would arrive as 5. Every protobuf
parser accepts an explicit zero. protobuf only writes one for a field with presence, so messages are written with a copy
of their descriptor in which every singular field is optional. Messages of .proto files follow protobuf's own rules.
"""

import functools
from typing import Any, Final

from google.protobuf.descriptor import Descriptor, FileDescriptor
from google.protobuf.descriptor_pb2 import DescriptorProto, FileDescriptorProto
from google.protobuf.message_factory import GetMessageClass

FILE_SUFFIX: Final = ".rpcfw-codec"
"""Ends the name of a file that is built for the codecs of a Python interface, and never published."""
_PACKAGE: Final = "rpcfw_zeros"


def keeps_zeros(message: Descriptor) -> bool:
    """Return whether the zeros of a message's required fields are written."""
    return message.file.name.endswith(FILE_SUFFIX)


def writing_class(message: Any) -> Any:
    """Return the class that writes a message. Its instances can only be nested in those of other such classes."""
    if keeps_zeros(message):
        message = _with_presence(message.file).message_types_by_name[message.name]
    return GetMessageClass(message)


@functools.lru_cache(maxsize=1024)
def _with_presence(file: FileDescriptor) -> Any:
    """Add a copy of a file to its pool, in another package, in which every singular field has presence."""
    copy = FileDescriptorProto.FromString(file.serialized_pb)
    copy.name = f"{_PACKAGE}/{file.name}.proto"
    copy.package = f"{_PACKAGE}.{file.package}".removesuffix(".")
    copy.ClearField("service")
    for message in copy.message_type:
        original = file.message_types_by_name[message.name]
        _refer_to_copies(message, original)
        for field in message.field:
            if field.label != field.LABEL_REPEATED and not field.HasField("oneof_index"):
                field.proto3_optional = True
                field.oneof_index = len(message.oneof_decl)
                message.oneof_decl.add(name=f"{_PACKAGE}_{field.number}")
    return file.pool.AddSerializedFile(copy.SerializeToString())


def _refer_to_copies(message: DescriptorProto, original: Descriptor) -> None:
    """Change the types of a message's fields to their copies, unless another file defines them."""
    for field in message.field:
        described = original.fields_by_name[field.name]
        inner = described.message_type or described.enum_type
        if inner is not None and inner.file is original.file:
            field.type_name = f".{_PACKAGE}.{inner.full_name}"
    for entry in message.nested_type:  # the entries of maps
        _refer_to_copies(entry, original.nested_types_by_name[entry.name])
