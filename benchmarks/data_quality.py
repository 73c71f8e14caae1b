"""How well the validator tells strange items from normal ones.

    python -m benchmarks.data_quality --data DIR [--json PATH]

DIR holds NumPy archives with X (n, d) and y (n,), 1 for an anomaly. Two protocols: `clean`, where half of the normal
rows is the reference and everything else is judged, and `contaminated`, where the reference is half of all rows,
anomalies included in their own proportion. Hydra is asked as in a campaign: rows become items, a submission is scored,
nothing is set by data set. Contenders fit the same reference: mean distance to the five nearest rows (standardized
columns), and scikit-learn's isolation forest. Files beyond --rows are sampled. It does not show how well labels or
copies are judged.
"""

import argparse
import statistics
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
from sklearn.ensemble import IsolationForest
from sklearn.metrics import roc_auc_score
from sklearn.neighbors import NearestNeighbors
from sklearn.preprocessing import StandardScaler

from benchmarks.support import result
from hydra_node.datasets import items
from hydra_node.datasets.columns import Column
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_validator.scoring.results import RevealedSubmission
from hydra_validator.scoring.score import score_campaign

MODE = result.Mode.LOCAL
NEIGHBORS = 5
Array = np.ndarray[Any, np.dtype[Any]]


def hydra(reference: Array, judged: Array, seed: int) -> Array:
    view = RowView((Column("X", "array", shape=reference.shape[1:], dtype="float32"),))
    known, submitted = (
        tuple(items.encode(view.columns, {"X": row.astype(np.float32)}) for row in rows) for rows in (reference, judged)
    )
    scored = score_campaign(known, [RevealedSubmission(1, "0x" + "11" * 20, submitted)], view, seed=seed)
    return np.array(scored.submissions[0].anomaly)


def knn(reference: Array, judged: Array, _seed: int) -> Array:
    scaler = StandardScaler().fit(reference)
    neighbors = NearestNeighbors(n_neighbors=NEIGHBORS).fit(scaler.transform(reference))
    return neighbors.kneighbors(scaler.transform(judged))[0].mean(axis=1)


def iforest(reference: Array, judged: Array, seed: int) -> Array:
    return -IsolationForest(random_state=seed).fit(reference).score_samples(judged)


CONTENDERS: dict[str, Callable[[Array, Array, int], Array]] = {"hydra": hydra, "knn": knn, "iforest": iforest}


def protocols(anomalous: Array, order: Array) -> Iterator[tuple[str, Array]]:
    """(name, rows of the reference); `order` is a random order of all rows."""
    normal, strange = order[~anomalous[order]], order[anomalous[order]]
    yield "clean", normal[: len(normal) // 2]
    yield "contaminated", np.sort(np.concatenate([normal[: len(normal) // 2], strange[: len(strange) // 2]]))


def measure(path: Path, rows: int, splits: int) -> Iterator[tuple[str, str, list[float]]]:
    """(case, contender, AUROC of each split) for one file."""
    with np.load(path, allow_pickle=False) as archive:
        features, anomalous = archive["X"].astype(np.float32), archive["y"] == 1
    found: dict[tuple[str, str], list[float]] = {}
    for seed in range(splits):
        order = np.random.default_rng(seed).permutation(len(anomalous))[:rows]
        for protocol, reference in protocols(anomalous, order):
            judged = np.setdiff1d(order, reference)
            for name, contender in CONTENDERS.items():
                strangeness = contender(features[reference], features[judged], seed)
                auroc = float(roc_auc_score(anomalous[judged], strangeness))
                found.setdefault((f"{path.stem} {protocol}", name), []).append(auroc)
    for (case, name), aurocs in found.items():
        yield case, name, aurocs


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data", type=Path, required=True, help="folder of .npz files with X and y")
    parser.add_argument("--json", type=Path, help="write the report here")
    parser.add_argument("--rows", type=int, default=4000, help="most rows taken of one file")
    parser.add_argument("--splits", type=int, default=1, help="random splits of each file")
    options = parser.parse_args()
    MODE.announce()
    files = sorted(options.data.glob("*.npz"))
    if not files:
        parser.error(f"{options.data} holds no .npz file")
    found: dict[str, dict[str, list[float]]] = {}
    print(f"{'case':40}" + "".join(f"{name:>9}" for name in CONTENDERS))
    for path in files:
        for case, name, aurocs in measure(path, options.rows, options.splits):
            found.setdefault(case, {})[name] = aurocs
            if len(found[case]) == len(CONTENDERS):
                _show(case, found[case])
    for protocol in ("clean", "contaminated"):
        cases = [each for case, each in found.items() if case.endswith(f" {protocol}")]
        means = {
            name: [statistics.mean(each[name][i] for each in cases) for i in range(options.splits)]
            for name in CONTENDERS
        }
        found[f"mean {protocol}"] = means
        _show(f"mean {protocol}", means)
    if options.json is not None:
        _write(options.json, found)


def _show(case: str, aurocs: dict[str, list[float]]) -> None:
    print(f"{case:40}" + "".join(f"{statistics.median(aurocs[name]):9.4f}" for name in CONTENDERS), flush=True)


def _write(path: Path, found: dict[str, dict[str, list[float]]]) -> None:
    rows = [
        result.row(case, name, "auroc", "", aurocs) for case, each in found.items() for name, aurocs in each.items()
    ]
    result.write(path, "data_quality", rows, ("numpy", "scikit-learn"), mode=MODE)


if __name__ == "__main__":
    main()
