"""The assertion that lessons use to check their results."""


class NotKept(Exception):
    """A run did not produce the result that its lesson describes."""


def expect(holds: bool, sentence: str) -> None:
    """Raise NotKept with `sentence` as the message if `holds` is false."""
    if not holds:
        raise NotKept(sentence)
