"""Measures of single items, taken of many pieces side by side.

Each item is measured against the reference alone, so a piece's measures do not depend on where it is measured, nor on
the size of the pieces. joblib runs them on the backend that is chosen with `using`, one after the other by default.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import numpy as np
from joblib import Parallel, delayed, parallel_config

from hydra_node.errors import HydraError
from hydra_validator.scoring.rows import Integers, Rows

PIECE = 1024  # rows


class NoClusterError(HydraError):
    """There is no Ray cluster to score on."""


def in_pieces(measure: Callable[[Rows], Integers], rows: Rows) -> Integers:
    """`measure(rows)`, whose last axis is that of the rows."""
    if len(rows) <= PIECE:
        return measure(rows)
    pieces = (rows.take(np.arange(start, min(start + PIECE, len(rows)))) for start in range(0, len(rows), PIECE))
    return np.concatenate(Parallel()(delayed(measure)(piece) for piece in pieces), axis=-1)


@contextmanager
def using(cluster: str = "") -> Iterator[None]:
    """What this thread measures meanwhile is measured on all cores, or on the Ray cluster at an address.

    "auto" is the cluster that this machine is part of. Raises NoClusterError.
    """
    if not cluster:
        with parallel_config(backend="threading", n_jobs=os.cpu_count()):
            yield
        return
    try:
        import ray
        from ray.util.joblib import register_ray

        ray.init(cluster, ignore_reinit_error=True, log_to_driver=False)
    except (ImportError, ConnectionError, ValueError) as error:
        raise NoClusterError(
            f"there is no Ray cluster at {cluster!r} ({error})",
            remedy="run `pip install ray` and `ray start --head`, or score without --ray",
        ) from error
    register_ray()
    with parallel_config(backend="ray"):
        yield
