"""Improves an assignment of samples to workers when a sample is cheaper for the workers that have cached it.

This is scheduling on unrelated machines, for which no greedy rule does well: whoever takes the first long clip may be
the only one that has cached the next three. So a local search follows the greedy `packing`. In each round, pairs of
workers exchange one sample each, or one hands a sample to the other, for as long as that shortens the step.
"""

import numpy as np

from hydra_node.batching.arrays import FloatArray, IntArray

_MAX_ROUNDS = 16  # for each exponent, which keeps a leader's plan within some tens of milliseconds
# The search minimizes the sum of the workers' times to the power of two, and then of eight. The first is nearly the
# total work, and gathers samples where they are cached. The second is nearly the time of the slowest worker.
_SQUARINGS = (1, 3)
_MIN_GAIN = 1e-6


def rebalance(owners: IntArray, costs: FloatArray, shares: FloatArray) -> IntArray:
    """Return a new owner for each of N samples, with which the workers finish sooner. Nobody loses its last sample.

    Args:
        owners: The index of the worker that has each sample now, of shape (N,).
        costs: The work that each sample is for each worker, of shape (N, workers). A huge cost forbids that pair.
        shares: Positive numbers that are proportional to the work which each worker should get, of shape (workers,).
    """
    count, workers = costs.shape
    # Each worker also owns a sample that costs nothing. Giving that one in an exchange means only taking.
    costs = np.concatenate([costs, np.zeros((workers, workers))]) / costs.min(axis=1).sum()
    owners = np.concatenate([owners, np.arange(workers)])
    shares = shares / shares.sum()
    for squarings in _SQUARINGS:
        for _ in range(_MAX_ROUNDS):
            if not _exchange(owners, _gains(owners, costs, shares, count, squarings), count):
                break
    return owners[:count]


def _gains(owners: IntArray, costs: FloatArray, shares: FloatArray, count: int, squarings: int) -> FloatArray:
    """Return, for each two samples, by how much the search's objective falls if their owners exchange them."""

    def penalty(loads: FloatArray, share: FloatArray) -> FloatArray:
        times = loads / share
        for _ in range(squarings):
            times = times * times
        return times * share

    own = costs[np.arange(len(owners)), owners]
    loads, share = np.bincount(owners, own).astype(np.float64)[owners], shares[owners]
    # Row i has what the owner of sample i gains by giving it away for each other sample.
    gains = penalty(loads, share)[:, None] - penalty((loads - own)[:, None] + costs[:, owners].T, share[:, None])
    is_last = np.bincount(owners[:count], minlength=len(shares))[owners[:count]] == 1
    gains[np.flatnonzero(is_last), count:] = -np.inf
    gains[owners[:, None] == owners] = -np.inf
    mutual: FloatArray = gains + gains.T
    return mutual


def _exchange(owners: IntArray, gains: FloatArray, count: int) -> bool:
    """Make the best exchanges of which no two involve the same worker, in place. Return whether there were any."""
    partners = gains[:count].argmax(axis=1)
    best = gains[np.arange(count), partners]
    busy: set[int] = set()
    earlier = owners.tolist()
    for sample in np.argsort(-best, kind="stable")[: np.count_nonzero(best > _MIN_GAIN)]:
        partner = partners[sample]
        giver, taker = earlier[sample], earlier[partner]
        if busy.isdisjoint((giver, taker)):
            busy.update((giver, taker))
            owners[sample] = taker
            if partner < count:
                owners[partner] = giver
    return bool(busy)
