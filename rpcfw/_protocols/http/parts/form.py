"""The parameters in an HTML form. `rpcfw._protocols.http.forms` splits the request body into its parts."""

from collections.abc import Callable, Sequence
from typing import Any, Final

from rpcfw._core.codec import MessageError, encode_json
from rpcfw._core.interface import Parameter
from rpcfw._protocols.http.context import File
from rpcfw._protocols.http.encodings import as_utf8, parse_content_type, text_decoder
from rpcfw._protocols.http.errors import HttpError
from rpcfw._protocols.http.json_types import file_type, item_type
from rpcfw._protocols.http.parts.query import ModelReader, QueryParameters, field_owners
from rpcfw._protocols.http.parts.values import Texts, arguments_plan, text_readers

FormParts = dict[str, list[File]]
"""The parts of a form by name. A text field has no filename."""

MAX_FORM_TEXT_BYTES: Final = 1024 * 1024
"""The limit for all text fields of a form, which can need many times their size while they are decoded."""


class FormFields(QueryParameters):
    """The parameters in a form. If the only one is a message, the form has the fields of that message."""

    def _model_candidates(self) -> Sequence[Parameter]:
        return self.parameters if len(self.parameters) == 1 else ()


class FormReader:
    """Converts the parts of a form to arguments.

    Args:
        form: The parameters in the form.
        checked_names: Other names that the operation knows. Their values are kept, to report them as misplaced.
    """

    def __init__(self, form: FormFields, checked_names: set[str]) -> None:
        self._types = form.types
        self._known_names = checked_names | form.types.keys()
        # A message parameter such as `order` is sent as JSON in one form field. `_owners` maps the message's field
        # names to "order", so that `arguments` can reject a field that was sent separately. "access_token" is exempt,
        # because it can be a bearer token (RFC 6750).
        self._owners = field_owners(form.parameters, {"access_token", *form.types})
        self._model = None if form.model is None else ModelReader(form.model, form.others, is_form=True)
        self._readers = text_readers(form.parameters)
        self._decode: Callable[[bytes], tuple[Any, ...]] = arguments_plan(form.parameters).json_decoder()

    def reads(self, name: str) -> bool:
        """Return whether a field of this name affects the arguments or their validation."""
        return name in self._known_names or (self._model is not None and self._model.reads_extra)

    def texts(self, parts: FormParts) -> Texts:
        """Return the text or the files of each field that matters. Raises MessageError or HttpError."""
        texts: Texts = {}
        size = 0
        for name, given in parts.items():
            if not (self.reads(name) or name in self._owners):
                continue
            declared = self._types.get(name, str)
            if not file_type(declared):
                size += sum(len(each.data) for each in given)
            if size > MAX_FORM_TEXT_BYTES:
                raise form_text_too_large()
            if values := _values_of(name, given, declared):
                texts[name] = values
        return texts

    def arguments(self, texts: Texts) -> tuple[Any, ...]:
        """Return the arguments in a form, given its `texts`. Raises MessageError."""
        for name, owner in self._owners.items():
            if name in texts:
                raise MessageError(
                    f"{name}: this is a field of {owner!r}; pass {owner!r} as JSON in one form field"
                )
        if self._model is not None:
            texts = self._model.joined(texts)
        members = {key: read(texts[name]) for name, key, read in self._readers if name in texts}
        return self._decode(encode_json(members))


def form_text_too_large() -> HttpError:
    """Return the error for a form whose text exceeds `MAX_FORM_TEXT_BYTES`."""
    return HttpError(413, f"the text of the form exceeds {MAX_FORM_TEXT_BYTES:,} bytes; send it as a file")


def _values_of(name: str, parts: list[File], declared: object) -> list[Any]:
    """Return the files, bytes or texts of a form field. As in FastAPI, an input that was left empty has none."""
    kind = file_type(declared)
    # Drop empty files and a single empty text. In a list of texts, an empty string is a valid item.
    if kind or (len(parts) == 1 and not item_type(declared)):
        parts = [each for each in parts if each.data or each.filename]
    if kind is File:
        if not all(each.filename for each in parts):
            raise MessageError(
                f"{name}: expected a file with a filename; send the form as multipart/form-data"
            )
        return parts
    if kind:
        return [each.data for each in parts]
    try:
        return [_text_of(each) for each in parts]
    except UnicodeDecodeError:
        raise MessageError(f"{name}: the text is not valid UTF-8") from None


def _text_of(part: File) -> str:
    _, charset = parse_content_type(part.content_type)
    # Passing b"" skips the detection of a byte-order mark, so only the declared charset counts.
    return as_utf8(part.data, text_decoder(b"", charset)).decode()
