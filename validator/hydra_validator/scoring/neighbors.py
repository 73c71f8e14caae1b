"""Exact nearest-neighbor searches and distances between rows of int8 features, on which all validators agree.

scikit-learn computes in float64, which holds every partial sum exactly, so the order of summation has no effect.
"""

import math

import numpy as np
from sklearn.neighbors import NearestNeighbors

from hydra_validator.scoring import linalg
from hydra_validator.scoring.flag_rates import percentile
from hydra_validator.scoring.rows import Features, Integers

FAR = 1 << 40
"""A squared distance that exceeds every real one between rows. It stands for a neighbor that is missing or excluded."""
_SAMPLE = 256  # rows


def nearest(queries: Features, pool: Features, count: int, *, leave_one_out: bool = False) -> Integers:
    """Return the sorted squared distances (n, count) from each query to its nearest rows of `pool`.

    With `leave_one_out`, the queries are in the pool and no row is its own neighbor. Missing neighbors are at `FAR`.
    """
    skipped = 1 if leave_one_out else 0
    found = np.full((len(queries), count + skipped), FAR, dtype=np.int64)
    size = min(found.shape[1], len(pool))
    if len(queries) and size:
        search = NearestNeighbors(n_neighbors=size, algorithm="brute", metric="sqeuclidean")
        found[:, :size] = search.fit(pool.astype(np.float32)).kneighbors(queries.astype(np.float32))[0]
    return found[:, skipped:]


def squared_distances(queries: Features, pool: Features) -> Integers:
    """Return the squared distances (n, m) from every query to every row of `pool`."""
    return np.asarray(linalg.squared_distances(np.ascontiguousarray(queries), np.ascontiguousarray(pool)))


def smallest(values: Integers, count: int) -> Integers:
    """Return the indices of the `count` smallest values, smallest first.

    Among equal values, the earlier comes first.
    """
    # Unique keys make the choice among equal values the same in every implementation.
    keys: Integers = values * len(values) + np.arange(len(values))
    count = min(count, len(values))
    return np.sort(np.partition(keys, count - 1)[:count]) % len(values)


def typical_distance(features: Features) -> float:
    """Return the median distance between two of the first 256 rows, which should be in random order.

    It is at least 1.
    """
    sample = features[:_SAMPLE]
    pairs = squared_distances(sample, sample)[np.triu_indices(len(sample), 1)]
    return max(1.0, math.sqrt(percentile(pairs, 50)))
