"""What a user gets from scikit-learn without Hydra. None of the planner's code takes part."""

import warnings
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
import transformers
from sklearn.ensemble import HistGradientBoostingClassifier
from sklearn.exceptions import ConvergenceWarning
from sklearn.linear_model import LogisticRegression
from sklearn.model_selection import GridSearchCV, KFold

from hydra_node.datasets import images
from hydra_node.datasets.columns import Column, Row, with_role

BATCH = 16
MAX_CATEGORIES = 255  # scikit-learn's limit; a column with more is read as a number


def boosting_accuracy(columns: Sequence[Column], train: Sequence[Row], test: Sequence[Row]) -> float:
    """Return the test accuracy of `HistGradientBoostingClassifier` at its defaults."""
    parts, is_category = [], []
    for column in with_role(columns, "input"):
        values = np.array([row[column.name] for row in (*train, *test)], np.float64)  # a gap becomes NaN
        parts.append(values.reshape(len(values), -1))
        is_category += [column.kind == "category" and len(column.names) <= MAX_CATEGORIES] * parts[-1].shape[1]
    model = HistGradientBoostingClassifier(categorical_features=is_category, random_state=0)
    return _accuracy(model, np.hstack(parts), columns, train, test)


def probe_accuracy(folder: str, columns: Sequence[Column], train: Sequence[Row], test: Sequence[Row]) -> float:
    """Return the test accuracy of a tuned logistic regression on the mean embedding of the model in `folder`."""
    embeddings = _embed(folder, with_role(columns, "input"), [*train, *test])
    embeddings -= embeddings[: len(train)].mean(axis=0)
    embeddings /= embeddings[: len(train)].std()
    search = GridSearchCV(LogisticRegression(max_iter=300), {"C": [0.001, 0.01, 0.1, 1, 10]}, cv=KFold(3))
    with warnings.catch_warnings(action="ignore", category=ConvergenceWarning):
        return _accuracy(search, embeddings, columns, train, test)


def _accuracy(model: Any, features: Any, columns: Sequence[Column], train: Sequence[Row], test: Sequence[Row]) -> float:
    [label] = with_role(columns, "label")
    model.fit(features[: len(train)], [row[label.name] for row in train])
    return float(model.score(features[len(train) :], [row[label.name] for row in test]))


@torch.no_grad()
def _embed(folder: str, inputs: Sequence[Column], rows: Sequence[Row]) -> Any:
    model = transformers.AutoModel.from_pretrained(folder, dtype=torch.float32)
    photos = [column.name for column in inputs if column.kind == "image"]
    texts = [column.name for column in inputs if column.kind == "text"]
    loader: Any = transformers.AutoImageProcessor if photos else transformers.AutoTokenizer
    processor = loader.from_pretrained(folder)
    order = np.argsort([sum(len(row[name] or "") for name in texts) for row in rows])
    means = []
    for start in range(0, len(rows), BATCH):
        batch = [rows[index] for index in order[start : start + BATCH]]
        if photos:
            hidden = model(**processor([images.decode(row[photos[0]]) for row in batch], return_tensors="pt"))[0]
            means.append(hidden.mean(dim=(2, 3) if hidden.dim() == 4 else 1))
        else:
            cells = [[row[name] or "" for row in batch] for name in texts]
            tokens = processor(*cells, padding=True, truncation=True, return_tensors="pt")
            mask = tokens["attention_mask"][..., None]
            means.append((model(**tokens)[0] * mask).sum(dim=1) / mask.sum(dim=1))
    return torch.cat(means).numpy()[np.argsort(order)]
