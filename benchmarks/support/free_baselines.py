"""What a user gets from scikit-learn without Hydra. None of the planner's code takes part."""

import warnings
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
import transformers
from sklearn.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor
from sklearn.exceptions import ConvergenceWarning
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.metrics import accuracy_score, root_mean_squared_error
from sklearn.model_selection import GridSearchCV, KFold
from sklearn.svm import LinearSVC

from hydra_node.datasets import images
from hydra_node.datasets.columns import Column, Row, with_role

BATCH = 16
MAX_CATEGORIES = 255  # scikit-learn's limit; a column with more is read as a number


def table_score(columns: Sequence[Column], train: Sequence[Row], test: Sequence[Row]) -> float:
    """Return the test accuracy or the root mean squared error of `HistGradientBoosting` at its defaults."""
    parts, is_category = [], []
    for column in with_role(columns, "input"):
        values = np.array([row[column.name] for row in (*train, *test)], np.float64)  # a gap becomes NaN
        parts.append(values.reshape(len(values), -1))
        is_category += [column.kind == "category" and len(column.names) <= MAX_CATEGORIES] * parts[-1].shape[1]
    known, unknown = np.split(np.hstack(parts), [len(train)])
    [label] = with_role(columns, "label")
    boosting = HistGradientBoostingRegressor if label.kind == "number" else HistGradientBoostingClassifier
    model = boosting(categorical_features=is_category, random_state=0).fit(known, [row[label.name] for row in train])
    metric = root_mean_squared_error if label.kind == "number" else accuracy_score
    return float(metric([row[label.name] for row in test], model.predict(unknown)))


def pretrained_score(folder: str, columns: Sequence[Column], train: Sequence[Row], test: Sequence[Row]) -> float:
    """Return the test accuracy or error of the baseline for texts or photos that cross-validates best on `train`.

    The candidates are a tuned logistic regression on the mean embedding of the model in `folder` and, for texts,
    a tuned linear support vector machine on character n-grams. For a number, both are ridge regressions.
    """
    inputs = with_role(columns, "input")
    [label] = with_role(columns, "label")
    rows = [*train, *test]
    labels = np.array([row[label.name] for row in rows])
    size = len(train)

    embeddings = embed(folder, inputs, rows)
    embeddings -= embeddings[:size].mean(axis=0)
    embeddings /= embeddings[:size].std()
    candidates = [(embeddings, LogisticRegression(max_iter=300), {"alpha": [1000, 100, 10, 1, 0.1]})]
    if any(column.kind == "text" for column in inputs):
        texts = [" ".join(row[each.name] or "" for each in inputs if each.kind == "text") for row in rows]
        ngrams = TfidfVectorizer(analyzer="char_wb", ngram_range=(2, 5), sublinear_tf=True).fit(texts[:size])
        candidates.append((ngrams.transform(texts), LinearSVC(random_state=0), {"C": [0.3, 1, 3]}))

    results = []
    with warnings.catch_warnings(action="ignore", category=ConvergenceWarning):
        for features, model, penalties in candidates:
            search = GridSearchCV(model, penalties, cv=KFold(5))
            if label.kind == "number":
                grid = {"alpha": np.logspace(-1, 4, 11)}
                search = GridSearchCV(Ridge(), grid, scoring="neg_root_mean_squared_error", cv=KFold(5))
            search.fit(features[:size], labels[:size])
            results.append((search.best_score_, search.score(features[size:], labels[size:])))
    return abs(float(max(results)[1]))


@torch.no_grad()
def embed(folder: str, inputs: Sequence[Column], rows: Sequence[Row]) -> Any:
    """Return the mean embedding (rows, width) of texts or photos under the model in `folder`, or on the hub."""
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
