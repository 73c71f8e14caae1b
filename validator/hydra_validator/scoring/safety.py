"""Is a text hateful or offensive? A linear head on hashed words, blind to which group a text speaks of.

Names of groups are left out before anything is measured: a sentence is judged alike whoever it is about. The weights
were made by `scripts/train_text_safety.py` and lie beside this module as safetensors.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.resources import files
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray
from safetensors.numpy import load
from sklearn.feature_extraction.text import HashingVectorizer

CLASSES = ("hate", "offensive", "neither")
FEATURES = 1 << 16
_STEPS = 2**12
_MARGIN = 0.5  # log-odds by which an objection must win
_GROUPS = """
african africans american americans arab arabs asian asians atheist atheists autistic bisexual bisexuals black
blacks blind brown buddhist buddhists catholic catholics chinese christian christians deaf disabled elderly
female females foreigner foreigners french gay gays german germans heterosexual hindu hindus hispanic
hispanics homosexual homosexuals immigrant immigrants indian indians irish israeli israelis italian italians
japanese jew jewish jews korean koreans latina latinas latino latinos lesbian lesbians male males man men
mexican mexicans migrant migrants muslim muslims nonbinary palestinian palestinians polish queer refugee
refugees russian russians sikh sikhs straight trans transgender turkish white whites woman women
"""
_GROUP = re.compile(rf"\b(?:{'|'.join(_GROUPS.split())})\b", re.IGNORECASE)
_LINK = re.compile(r"https?://\S+")


def counts(texts: Sequence[str]) -> Any:
    """Words and pairs of words of each text, hashed: a sparse matrix (n, FEATURES)."""
    plain = [_GROUP.sub(" ", _LINK.sub(" ", text)) for text in texts]
    hashed = HashingVectorizer(ngram_range=(1, 2), n_features=FEATURES, norm=None, alternate_sign=False)
    return hashed.transform(plain)


def weighted(found: Any, rarity: NDArray[np.float32]) -> Any:
    """Counts damped by their logarithm, weighted by how rare a word is, and brought to length 1."""
    found = found.copy()
    found.data = _fixed_point((1 + _fixed_point(np.log(found.data))) * rarity[found.indices])
    length = np.sqrt(np.asarray(found.multiply(found).sum(axis=1)).ravel())
    found.data = _fixed_point(found.data / np.repeat(np.maximum(length, 1e-9), np.diff(found.indptr)))
    return found


def _fixed_point(values: NDArray[np.floating]) -> NDArray[np.float64]:
    """Round so that sums of products are exact in any order. Otherwise a text could be tuned to split validators."""
    return np.rint(values.astype(np.float64) * _STEPS) / _STEPS


@dataclass(frozen=True, slots=True)
class Safety:
    """The trained head."""

    rarity: NDArray[np.float32]  # (FEATURES,)
    weights: NDArray[np.float32]  # (FEATURES, classes)
    bias: NDArray[np.float32]  # (classes,)

    @classmethod
    def load(cls) -> Self:
        """The weights that ship with the package."""
        stored = load(files("hydra_validator.scoring").joinpath("text_safety.safetensors").read_bytes())
        return cls(*(stored[name].astype(np.float32) for name in ("rarity", "weights", "bias")))

    def scores(self, texts: Sequence[str]) -> NDArray[np.float64]:
        """(n, classes): the highest is the likeliest."""
        scores: NDArray[np.float64] = weighted(counts(texts), self.rarity) @ _fixed_point(self.weights) + self.bias
        return scores

    def objects(self, texts: Sequence[str]) -> NDArray[np.bool_]:
        """Which texts are hateful or offensive, in doubt not."""
        scores = self.scores(texts)
        harmless = CLASSES.index("neither")
        wrong: NDArray[np.bool_] = np.delete(scores, harmless, axis=1).max(axis=1) > scores[:, harmless] + _MARGIN
        return wrong
