"""The interfaces and messages that clients and servers share."""

from collections.abc import AsyncIterator
from typing import Annotated, Protocol

import numpy as np
from numpy.typing import NDArray
from pydantic import BaseModel, ConfigDict, Field

import rpcfw

# PostgreSQL cannot store NUL characters, and its integer columns have 32 bits.
Text = Annotated[str, Field(max_length=200, pattern=r"^[^\x00]*$")]
Title = Annotated[Text, Field(min_length=1)]
DocumentId = Annotated[int, Field(ge=1, lt=2**31)]
Prompt = Annotated[str, Field(max_length=10_000)]
Count = Annotated[int, Field(ge=1, le=100)]


class Document(BaseModel):
    """A stored document. `size` is in bytes."""

    model_config = ConfigDict(from_attributes=True)

    id: int
    title: str
    author: str
    size: int


class Change(BaseModel):
    """A partial update. Fields that are None keep their stored values."""

    title: Title | None = None
    author: Text | None = None


class NoSuchDocument(rpcfw.ServiceError, code=rpcfw.Code.NOT_FOUND):
    """No document has this ID."""

    document_id: int


@rpcfw.service("documents.Documents")
class Documents(Protocol):
    """Stores and searches text files."""

    async def upload(self, title: Title, content: AsyncIterator[bytes]) -> Document:
        """Store a file under a unique title. A failed upload stores nothing."""
        ...

    @rpcfw.method(raises=[NoSuchDocument], subscription=False)
    def download(self, document_id: DocumentId) -> AsyncIterator[bytes]:
        """Stream a document's file."""
        ...

    @rpcfw.http.patch("/documents/{document_id}")
    @rpcfw.method(raises=[NoSuchDocument])
    async def update(self, document_id: DocumentId, change: Change) -> Document:
        """Update the fields of `change` that are not None."""
        ...

    @rpcfw.method(raises=[NoSuchDocument])
    async def delete(self, document_id: DocumentId) -> None:
        """Delete a document and its file."""
        ...

    @rpcfw.http.get("/documents")
    @rpcfw.idempotent
    async def search(self, query: Prompt, limit: Count = 10) -> list[Document]:
        """Return the documents that are most similar to the query, best first."""
        ...


@rpcfw.service("documents.Embeddings")
class Embeddings(Protocol):
    """Serves a language model."""

    @rpcfw.idempotent
    async def embed(self, text: Prompt) -> NDArray[np.float32]:
        """Return a vector of length 1, or zeros if the text has no words."""
        ...

    @rpcfw.method(subscription=False)
    def generate(self, prompt: Prompt, max_tokens: Count = 20) -> AsyncIterator[str]:
        """Continue the prompt, one token at a time."""
        ...
