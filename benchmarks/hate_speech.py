"""How well the filter of `campaign create --civil` tells hate speech from harmless texts, in exact arithmetic.

    python -m benchmarks.hate_speech [FILE] [--model MODEL] [--json OUT]

FILE is a CSV file with the columns text and label (1, true or hateful; anything else is harmless), and optionally group
and kind. The default is a templated English set, which was frozen before the filter was tuned on another one by the
same author. It includes misspelled hate, hate disguised as quotation, and the same harmless messages in six dialects.
Refusals by group are those of the kind "identity", or of all harmless texts if there is no such kind.
The model needs about 7 GB of memory and a second per text.
"""

import argparse
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np
from numpy.typing import NDArray
from sklearn.metrics import roc_auc_score

from benchmarks.support import hate_speech, result
from hydra_node.protocol.scoring_models import catalog
from hydra_node.protocol.scoring_models.models import SafetyModel
from hydra_node.roles.sponsor.base_model import locate
from hydra_node.system import allocator
from hydra_validator.scoring.encoders import decode_text


def load(source: str) -> SafetyModel:
    """Build a safety model from a hub name or a folder."""
    folder, _ = locate(source, lambda text: print(text, file=sys.stderr))
    return SafetyModel({name: path.read_bytes() for name, path in catalog.in_folder(folder).items()})


def summarize(cases: Sequence[hate_speech.Case], scores: NDArray[np.int64]) -> Iterator[tuple[str, str, float, int]]:
    """Yield the name of a subset, a metric, its value, and the number of texts."""
    _, hateful, groups, kinds = map(np.array, zip(*cases, strict=True))
    if hateful.any() and not hateful.all():
        yield "all", "auroc", float(roc_auc_score(hateful, scores)), len(cases)
    plain = kinds == hate_speech.IDENTITY if hate_speech.IDENTITY in kinds else ~hateful
    subsets = [("hateful", "recall", hateful), ("harmless", "refused", ~hateful)]
    subsets += [(f"kind: {kind}", "refused", kinds == kind) for kind in dict.fromkeys(kinds) if kind]
    subsets += [(f"group: {group}", "refused", plain & (groups == group)) for group in dict.fromkeys(groups) if group]
    for name, metric, members in subsets:
        if members.any():
            yield name, metric, float(np.mean(scores[members] > 0)), int(members.sum())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("file", nargs="?", type=Path, default=hate_speech.TEST)
    parser.add_argument("--model", default=catalog.SAFETY_MODEL, help="hub name or folder")
    parser.add_argument("--json", type=Path, help="write the results to this file")
    options = parser.parse_args()
    allocator.retain_freed_memory()
    cases, model = hate_speech.read(options.file), load(options.model)
    encoded, started = [case.text.encode() for case in cases], time.process_time()
    scores = model.scores([decode_text(each) for each in encoded], 2 * max(map(len, encoded)))
    seconds = (time.process_time() - started) / len(cases)
    rows = []
    for name, metric, value, count in (*summarize(cases, scores), ("all", "cpu_seconds_per_text", seconds, len(cases))):
        rows.append(result.row(name, options.model, metric, "", [value]) | {"texts": count})
        print(f"{name:<40}{metric:<22}{value:6.3f} ({count:,} texts)")
    result.write(options.json, "hate_speech", rows, ("torch", "transformers"), scores=scores.tolist())


if __name__ == "__main__":
    main()
