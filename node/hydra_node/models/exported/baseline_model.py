"""Store and run a job's baseline as plain arrays, in an export's `baseline.safetensors`.

The baseline is the best of several models that scikit-learn fits in seconds on the sponsor's machine; see
`evaluation.baseline`. scikit-learn can save an estimator only as a pickle, which runs code when it is loaded. So the
fitted numbers are copied into arrays, from which a few lines of NumPy compute the same scores.
"""

import json
import unicodedata
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Any, Self

import numpy as np
import safetensors.numpy
from numpy.typing import NDArray

from hydra_node.errors import UnsupportedModelError
from hydra_node.models.exported.small_model import sum_trees

BASELINE_FILE = "baseline.safetensors"
NGRAM_LENGTHS = (1, 5)
MAX_NGRAM_CHARACTERS = 2000
"""The length to which a text is cut before its n-grams are counted."""


class BaselineMethod(StrEnum):
    """The kinds of cheap model that can serve as a job's baseline. Each value is the name that reports show."""

    NGRAMS = "character n-grams"
    EMBEDDINGS = "frozen embeddings"
    BOOSTING = "gradient boosting"
    LINEAR = "linear model"


@dataclass(frozen=True)
class BaselineModel:
    """A job's fitted baseline, the cheap scikit-learn model that training has to beat, as plain NumPy arrays.

    It maps features to one score for each class, or to one number.

    Attributes:
        method: The kind of model, which determines the features and the arrays.
        arrays: Every model has a `bias` of shape (outputs,). Boosting adds the nodes of all trees, as the arrays
            `feature`, `threshold`, `left`, `right` and `value`, and for each tree its `root` node and its `output`. Any
            other method adds a `weight` of shape (outputs, features), and n-grams also their `idf` (features,).
        classes: The name of each output. Empty for a regression.
        ngrams: For character n-grams, the n-gram that each feature counts.
    """

    method: BaselineMethod
    arrays: dict[str, NDArray[Any]]
    classes: list[str] = field(default_factory=list)
    ngrams: list[str] = field(default_factory=list)

    @classmethod
    def read(cls, folder: Path) -> Self | None:
        """Return the baseline in an exported folder, or None if the folder holds a trained model.

        Raises:
            UnsupportedModelError: The file is damaged.
        """
        file = folder / BASELINE_FILE
        if not file.is_file():
            return None
        with _explain_damage(), safetensors.safe_open(file, framework="numpy") as opened:
            metadata = opened.metadata() or {}
            classes, ngrams = json.loads(metadata["classes"]), json.loads(metadata["ngrams"])
            return cls(BaselineMethod(metadata["method"]), safetensors.numpy.load_file(file), classes, ngrams)

    def to_bytes(self) -> bytes:
        """Serialize the model as the contents of an export's `baseline.safetensors`."""
        metadata = {"method": self.method.value, "classes": json.dumps(self.classes), "ngrams": json.dumps(self.ngrams)}
        arrays = {name: np.ascontiguousarray(each) for name, each in self.arrays.items()}
        return safetensors.numpy.save(arrays, metadata)

    def predict(self, features: Any) -> list[str] | list[float]:
        """Predict the class name or the number for each row of `features`, a dense or sparse matrix (N, features)."""
        with _explain_damage():
            if self.method is BaselineMethod.BOOSTING:
                scores = sum_trees(self.arrays, features)
            else:
                scores = features @ self.arrays["weight"].T + self.arrays["bias"]
            if self.classes:
                return [self.classes[index] for index in scores.argmax(axis=1)]
            return [float(each) for each in scores[:, 0]]

    def count_ngrams(self, texts: list[str]) -> Any:
        """Return the features of texts for a model of character n-grams, as a sparse matrix (texts, features)."""
        vectorizer = ngram_vectorizer(vocabulary=self.ngrams)
        with _explain_damage():
            vectorizer.idf_ = self.arrays["idf"]
            return vectorizer.transform(texts)


@contextmanager
def _explain_damage() -> Iterator[None]:
    """Raise UnsupportedModelError if a baseline's file cannot be read, or its arrays do not fit together."""
    try:
        yield
    except (safetensors.SafetensorError, LookupError, TypeError, ValueError) as error:
        raise UnsupportedModelError(f"{BASELINE_FILE} is damaged: {error}", remedy="export the model again") from error


def ngram_vectorizer(**options: Any) -> Any:
    """Return a scikit-learn `TfidfVectorizer` for character n-grams, with further `options`.

    The code on a model's card, in `prediction_code`, must count n-grams in the same way.
    """
    from sklearn.feature_extraction.text import TfidfVectorizer  # the base installation lacks scikit-learn

    return TfidfVectorizer(
        analyzer="char_wb",
        ngram_range=NGRAM_LENGTHS,
        sublinear_tf=True,
        preprocessor=lambda text: unicodedata.normalize("NFKC", text[:MAX_NGRAM_CHARACTERS]).casefold(),
        dtype=np.float32,
        **options,
    )
