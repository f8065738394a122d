"""The embedding service. The model runs in threads, so that it does not block other calls."""

from collections.abc import Iterator

import numpy as np
from numpy.typing import NDArray

import rpcfw
from examples.documents.contract import Embeddings
from examples.documents.model import Model, tokenize


class ModelServer(Embeddings):
    """Passes the texts of concurrent calls to the model in one batch."""

    def __init__(self, model: Model) -> None:
        self._model = model

    async def embed(self, text: str) -> NDArray[np.float32]:
        return await self._embed_batch(text)

    @rpcfw.batched(max_size=64, max_wait_s=0.005, copy=False)
    def _embed_batch(self, texts: list[str]) -> list[NDArray[np.float32]]:
        return list(self._model.encode(texts))

    @rpcfw.in_thread
    def generate(self, prompt: str, max_tokens: int = 20) -> Iterator[str]:
        tokens = tokenize(prompt)
        for _ in range(max_tokens):
            if (token := self._model.predict(tokens)) == ".":
                return
            tokens.append(token)
            yield token
