"""Exact nearest neighbors among rows of integers.

scikit-learn computes in float64, which holds every partial sum exactly, so the order of summation has no effect.
"""

from collections.abc import Iterator

import numpy as np
from sklearn.metrics import pairwise_distances_chunked
from sklearn.neighbors import NearestNeighbors

from hydra_validator.scoring.rows import Features, Integers

FAR = 1 << 40
"""Exceeds every squared distance between rows."""
DISTANCE_UNIT = 16
"""Steps of a distance per step of a feature."""
_WORKING_MEGABYTES = 32


def nearest(queries: Features, pool: Features, count: int, *, leave_one_out: bool = False) -> Integers:
    """Return the sorted squared distances (n, count) from each query to its nearest rows of `pool`.

    With `leave_one_out`, the queries are the pool and no row is its own neighbor. Missing neighbors are at `FAR`.
    """
    found = np.full((len(queries), count + leave_one_out), FAR, dtype=np.int64)
    if len(queries) and (size := min(found.shape[1], len(pool))):
        search = NearestNeighbors(n_neighbors=size, algorithm="brute", metric="sqeuclidean")
        found[:, :size] = search.fit(pool.astype(np.float32)).kneighbors(queries.astype(np.float32))[0]
    return found[:, int(leave_one_out) :]


def all_distances(queries: Features, pool: Features, *, leave_one_out: bool = False) -> Iterator[Integers]:
    """Yield the squared distances (some, m) from consecutive queries to every row of `pool`."""
    start, values = 0, (queries.astype(np.float64), pool.astype(np.float64))
    for chunk in pairwise_distances_chunked(*values, squared=True, working_memory=_WORKING_MEGABYTES):
        distances = chunk.astype(np.int64)
        if leave_one_out:
            np.fill_diagonal(distances[:, start:], FAR)
        start += len(distances)
        yield distances


def root(squared: Integers) -> Integers:
    """Return distances in `DISTANCE_UNIT`, rounded down."""
    return np.asarray(np.sqrt(squared * float(DISTANCE_UNIT**2)), np.int64)
