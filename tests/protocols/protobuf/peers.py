"""The protobuf layer on its own, without the codec that validates its built-in data."""

from google.protobuf.message_factory import GetMessageClass

from rpcfw._core.tree import node_of
from rpcfw._protocols.protobuf.converter import Converter, Direction
from rpcfw._protocols.protobuf.descriptors import pool_of
from rpcfw._protocols.protobuf.forms import Forms
from rpcfw._protocols.protobuf.layout import ProtoFileBuilder
from rpcfw._protocols.protobuf.lock import Lock

REQUESTS = Direction(is_request=True, is_described=True)


class Peer:
    """Converts between the built-in data of a class and its serialized message."""

    def __init__(self, cls, lock=None, direction=REQUESTS):
        layout = ProtoFileBuilder("test.proto", ["test.Service"], extends_models=True)
        layout._lock = lock or Lock(None)
        form = Forms().of(node_of(cls))
        name = layout._type(form, "", "").removeprefix(".")
        self.descriptor = pool_of(layout).FindMessageTypeByName(name)
        self.new = GetMessageClass(self.descriptor)
        self._write, self._read = Converter(plain=True, direction=direction).message(form, self.descriptor)

    def send(self, data):
        return self.new(**self._write(dict(data))).SerializeToString()

    def receive(self, message):
        return self._read(self.new.FromString(message))

    def echo(self, data):
        return self.receive(self.send(data))

    def numbers(self):
        """Return the numbers of the fields in the first field's message, by name."""
        return {field.name: field.number for field in self.descriptor.fields[0].message_type.fields}
