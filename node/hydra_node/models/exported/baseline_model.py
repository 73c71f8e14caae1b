"""Store and run a job's baseline as plain arrays, in an export's `baseline.safetensors`.

The baseline is the best of several models that scikit-learn fits in seconds on the sponsor's machine; see
`evaluation.baseline`. scikit-learn can save an estimator only as a pickle, which runs code when it is loaded. So the
fitted numbers are copied into arrays, from which a few lines of NumPy compute the same scores.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from enum import StrEnum
from pathlib import Path
from typing import Any, Self

import numpy as np
import safetensors.numpy
from numpy.typing import NDArray

from hydra_node.compute.engine import serialization
from hydra_node.errors import UnsupportedModelError
from hydra_node.models.exported.ngrams import hash_ngram, weigh_ngrams
from hydra_node.models.exported.small_model import sum_trees

BASELINE_FILE = "baseline.safetensors"
MIN_NGRAM_ROWS = 5
"""The fewest rows in which a character n-gram must occur for an export to have a weight for it."""
_ALL_HASHES = 1 << 32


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
            other method adds a `weight` of shape (outputs, features), and n-grams a `bucket` and an `idf` (features,).
        classes: The name of each output. Empty for a regression.
        buckets: For character n-grams, the number of buckets into which they are hashed.
    """

    method: BaselineMethod
    arrays: dict[str, NDArray[Any]]
    classes: list[str] = field(default_factory=list)
    buckets: int = 0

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
            method, classes = BaselineMethod(metadata["method"]), json.loads(metadata["classes"])
            arrays = safetensors.numpy.load_file(file)
            if ngrams := json.loads(metadata.get("ngrams", "[]")):  # Hydra 0.6 and earlier list them
                used, first = np.unique(np.array([*map(hash_ngram, ngrams)], np.int64), return_index=True)
                return cls(method, _with_features(arrays, first, used), classes, _ALL_HASHES)
            return cls(method, arrays, classes, int(metadata.get("buckets", 0)))

    def without_rare_ngrams(self, rows: int) -> Self:
        """Return a model that `read` has found with a list of n-grams, without those that few of its `rows` have.

        A job's record can hold such a model, which must not reach an export. Any other model is returned unchanged.
        """
        if self.buckets != _ALL_HASHES:
            return self
        occurrences = np.rint((1 + rows) / np.exp(self.arrays["idf"] - 1) - 1)  # the inverse of scikit-learn's idf
        common = np.flatnonzero(occurrences >= min(MIN_NGRAM_ROWS, occurrences.max()))
        return replace(self, arrays=_with_features(self.arrays, common, self.arrays["bucket"][common]))

    def to_bytes(self) -> bytes:
        """Serialize the model as the contents of an export's `baseline.safetensors`. Equal models give equal bytes."""
        metadata = {"method": self.method.value, "classes": json.dumps(self.classes), "buckets": str(self.buckets)}
        return bytes(serialization.save(self.arrays, metadata))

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
        with _explain_damage():
            return ngram_features(texts, self.buckets, self.arrays["bucket"], self.arrays["idf"])


def ngram_features(texts: Sequence[str], buckets: int, used: NDArray[Any], idf: NDArray[Any]) -> Any:
    """Return the results of `weigh_ngrams` for some texts, as a sparse matrix (texts, features)."""
    from scipy import sparse  # the base installation lacks SciPy

    rows = [weigh_ngrams(text, buckets, used, idf) for text in texts]
    starts = np.cumsum([0, *(len(features) for features, _ in rows)], dtype=np.int32)
    features = np.concatenate([np.zeros(0, np.int32), *(each.astype(np.int32) for each, _ in rows)])
    values = np.concatenate([np.zeros(0, np.float32), *(each for _, each in rows)])
    return sparse.csr_array((values, features, starts), shape=(len(texts), len(used)))


def _with_features(arrays: Mapping[str, NDArray[Any]], kept: NDArray[Any], used: NDArray[Any]) -> dict[str, Any]:
    """Return the arrays of a model of n-grams with only the features `kept`, which count the buckets `used`."""
    return {"weight": arrays["weight"][:, kept], "bias": arrays["bias"], "idf": arrays["idf"][kept], "bucket": used}


@contextmanager
def _explain_damage() -> Iterator[None]:
    """Raise UnsupportedModelError if a baseline's file cannot be read, or its arrays do not fit together."""
    try:
        yield
    except (safetensors.SafetensorError, LookupError, TypeError, ValueError) as error:
        raise UnsupportedModelError(f"{BASELINE_FILE} is damaged: {error}", remedy="export the model again") from error
