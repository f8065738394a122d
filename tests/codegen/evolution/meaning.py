"""The oracle: compares a sent and a received value by the names of classes, fields and members, without rpcfw."""

import enum

import pydantic

RENAMED = "X"
"""The suffix that an edit adds to a name. Whatever is renamed keeps its meaning."""


def original(name):
    return name.removesuffix(RENAMED)


class Box:
    """The object behind a reference."""

    def __init__(self, value):
        self.value = value

    async def read(self):
        return self.value


async def unboxed(value):
    """Return the content of a box or of its proxy. Other values are returned unchanged."""
    return await value.read() if hasattr(value, "read") else value


def members_of(value):
    members = value if isinstance(value, enum.Flag) else [value]
    return {original(member.name) for member in members}


class Oracle:
    """Yields the differences between the values of two versions.

    Args:
        lossy: Accept a default in place of a lost value, and an equal number of another type.
        rounds: Accept the nearest float in place of an integer.
    """

    def __init__(self, sender, receiver, lossy, rounds):
        self.sender = sender
        self.receiver = receiver
        self.lossy = lossy
        self.rounds = rounds

    def values(self, path, sent, received):
        ours = self.sender.record_of(sent)
        theirs = self.receiver.record_of(received)
        if ours and theirs and original(ours.name) == original(theirs.name):
            fields = {slot.name: getattr(sent, slot.name) for slot in ours.slots if self._is_set(sent, slot)}
            arrived = {slot.name: getattr(received, slot.name) for slot in theirs.slots}
            yield from self.slots(path, ours, fields, theirs, arrived)
            return
        match sent, received:
            case [[*_], [*_]] if len(sent) == len(received):
                for index, item in enumerate(sent):
                    yield from self.values(f"{path}[{index}]", item, received[index])
            case dict(), dict() if sent.keys() == received.keys():
                for key, item in sent.items():
                    yield from self.values(f"{path}[{key!r}]", item, received[key])
            case _ if not self._is_same(sent, received):
                yield f"{path}: {sent!r} arrived as {received!r}"

    def slots(self, path, ours, sent, theirs, received):
        """Compare fields or arguments. One that the sender omits must have the default of either side."""
        own_slots = {original(slot.name): slot for slot in ours.slots}
        given = {original(name): value for name, value in sent.items()}
        for slot in theirs.slots:
            name = original(slot.name)
            own = own_slots.get(name)
            value = received[slot.name]
            is_given = own and name in given
            is_default = slot.default and value == self.receiver.evaluate(slot.default)
            if is_default and (self.lossy or not is_given):
                continue
            if is_given:
                yield from self.values(f"{path}.{slot.name}", given[name], value)
            elif own and own.default:
                yield from self.values(f"{path}.{slot.name}", self.sender.evaluate(own.default), value)
            else:
                yield f"{path}.{slot.name}: nothing arrived as {value!r}"

    def _is_set(self, value, slot):
        if isinstance(value, pydantic.BaseModel):
            return slot.name in value.model_fields_set
        return True

    def _is_same(self, sent, received):
        if isinstance(sent, enum.Enum) and isinstance(received, enum.Enum):
            if self.lossy:
                return members_of(received) <= members_of(sent)
            return members_of(received) == members_of(sent)
        if self.rounds and type(sent) is int and type(received) is float:
            return float(sent) == received
        return sent == received and (self.lossy or type(sent) is type(received))
