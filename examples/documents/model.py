"""A small language model in numpy. Like a real one, it blocks and processes texts in batches."""

import itertools
import re
import zlib

import numpy as np
from numpy.typing import NDArray

BUCKETS, DIMENSIONS = 4096, 256
TRAINING_TEXT = "green tea tastes best with soft water. trains leave from platform two."


def tokenize(text: str) -> list[str]:
    return re.findall(r"\w+|\.", text.lower())


class Model:
    """Embeds a text as the sum of a random vector for each word, and predicts tokens from pairs of words."""

    def __init__(self) -> None:
        self._weights = np.random.default_rng(0).standard_normal((BUCKETS, DIMENSIONS), dtype=np.float32)
        tokens = tokenize(TRAINING_TEXT)
        self._vocabulary = sorted(set(tokens))
        self._pairs = np.zeros((len(self._vocabulary), len(self._vocabulary)))
        for first, second in itertools.pairwise(map(self._vocabulary.index, tokens)):
            self._pairs[first, second] += 1

    def encode(self, texts: list[str]) -> NDArray[np.float32]:
        """Return a matrix with one normalized row per text."""
        counts = np.zeros((len(texts), BUCKETS), np.float32)
        for row, text in enumerate(texts):
            for token in tokenize(text):
                counts[row, zlib.crc32(token.encode()) % BUCKETS] += 1
        vectors: NDArray[np.float32] = counts @ self._weights
        vectors /= np.maximum(np.linalg.norm(vectors, axis=1, keepdims=True), 1e-9)
        return vectors

    def predict(self, tokens: list[str]) -> str:
        """Return the most likely next token. A full stop ends the text."""
        if not tokens or tokens[-1] not in self._vocabulary:
            return "."
        return self._vocabulary[int(self._pairs[self._vocabulary.index(tokens[-1])].argmax())]
