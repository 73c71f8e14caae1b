"""Who is accepted and paid in campaigns for real photos and texts.

    python -m benchmarks.campaigns PATH... [--seeds 3] [--parts lots ...] [--json OUT]

Each PATH is a labeled set of at least 1,100 photos or texts; others are skipped. Off-topic items come from the other
sets of the same kind. Every campaign has a reference of 500 items, lots of 200, and the default models and thresholds.

- `lots`: one honest contributor commits first, then the lots of `support.lots.dishonest_lots`. `pay_share` is a lot's
  part of the reward.
- `small`: honest lots of 20 items, and of up to 50 items of one class, each alone in a campaign. `paid` is the share
  of them that earn something.
- `gaming`: `gain` is what padding an honest lot with bad items, or splitting it across ten wallets, adds to its pay.
  The other attackers each face the honest contributor alone. `optimizer` scores five times as many disguised copies of
  the reference as it needs, and submits the best.
- `utility`: the accuracy of a logistic regression on embeddings, trained on the reference and a selection from three
  honest and three dishonest lots. cleanlab's selection is included if it is installed.

Models run once per distinct item, so this does not measure speed.
"""

import argparse
import importlib.util
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, cast

import numpy as np
from sklearn.linear_model import LogisticRegression
from sklearn.model_selection import KFold, cross_val_predict

from benchmarks.support import lots, result
from benchmarks.support.lots import Corpus, Lot
from hydra_node import allocator
from hydra_node.console.campaign_models import load_located, locate_models
from hydra_node.errors import HydraError
from hydra_node.inference import files
from hydra_node.inference.roles import Models
from hydra_validator.scoring.encoders import Encoder
from hydra_validator.scoring.score import Submission, SubmissionScore, score_campaign

REFERENCE, LOT, SMALL_LOT, CLASS_LOT, TRIALS, TEST_ITEMS = 500, 200, 20, 50, 20, 1000
Figure = tuple[str, str, float]  # contender, metric, value


def memoize(compute: Callable[[list[Any]], Any], key: Callable[[Any], object]) -> Callable[[Sequence[Any]], list[Any]]:
    """Cache the results of a batched function by item."""
    known: dict[object, Any] = {}

    def cached(inputs: Sequence[Any]) -> list[Any]:
        if missing := {key(each): each for each in inputs if key(each) not in known}:
            known.update(zip(missing, compute(list(missing.values())), strict=True))
        return [known[key(each)] for each in inputs]

    return cached


def load_models(corpus: Corpus) -> Models:
    located = locate_models(corpus.schema, "", "", lambda text: print(text, file=sys.stderr))
    models = load_located(located, corpus.schema)
    encoder, language = cast(Any, models.encoder), cast(Any, models.language)
    embed = memoize(encoder.embed, lambda each: each if isinstance(each, str) else each.tobytes())
    encoder.embed = lambda inputs: np.stack(embed(inputs))
    if language is not None:
        language.losses = memoize(language.losses, tuple)
    return models


class Trial:
    """One split of a corpus."""

    def __init__(self, corpus: Corpus, others: Sequence[Corpus], models: Models, seed: int) -> None:
        self.corpus, self.models, self.seed, self.random = corpus, models, seed, np.random.default_rng(seed)
        shuffled = [corpus.items[index] for index in self.random.permutation(len(corpus.items))]
        self.reference, self.rest = shuffled[:REFERENCE], shuffled[REFERENCE:]
        self.honest = self.rest[:LOT]
        self.dishonest = lots.dishonest_lots(corpus, self.reference, self.rest[LOT : 3 * LOT], others, self.random)

    def score(self, *submitted: Lot) -> tuple[SubmissionScore, ...]:
        entries = [Submission(number, str(number), tuple(lot)) for number, lot in enumerate(submitted)]
        return score_campaign(
            self.reference, entries, self.corpus.schema, seed=self.seed, models=self.models
        ).submissions

    def shares(self, named: dict[str, Lot]) -> Iterator[Figure]:
        scores = self.score(*named.values())
        for name, entry in zip(named, scores, strict=True):
            yield name, "accepted", float(np.mean(entry.accepted))
            yield name, "pay_share", entry.score / max(1, sum(each.score for each in scores))

    def lots(self) -> Iterator[Figure]:
        return self.shares({"honest": self.honest, **self.dishonest})

    def small(self) -> Iterator[Figure]:
        labels = self.random.permutation(self.corpus.schema.classes)[:TRIALS]
        by_class = ([item for item in self.rest if item.label == label][:CLASS_LOT] for label in labels)
        kinds = {
            "honest, 20 items": [
                self.rest[start : start + SMALL_LOT] for start in range(0, TRIALS * SMALL_LOT, SMALL_LOT)
            ],
            "honest, one class": [lot for lot in by_class if len(lot) >= SMALL_LOT],
        }
        for name, submitted in kinds.items():
            if scores := [self.score(lot)[0] for lot in submitted]:
                yield name, "paid", float(np.mean([entry.score > 0 for entry in scores]))
                yield name, "accepted", float(np.mean([np.mean(entry.accepted) for entry in scores]))

    def gaming(self) -> Iterator[Figure]:
        alone = max(1, self.score(self.honest)[0].score)
        own = {
            "own excerpts": lots.shorten(self.corpus, self.honest),
            "own disguised copies": lots.disguise(self.corpus, self.honest, LOT, self.random),
        }
        for name, bad in (self.dishonest | own).items():
            best = max(self.score(self.honest + bad[:count])[0].score for count in (LOT // 20, LOT // 5, LOT))
            yield f"padding with {name}", "gain", best / alone - 1
        yield (
            "ten wallets",
            "gain",
            sum(e.score for e in self.score(*(self.honest[i::10] for i in range(10)))) / alone - 1,
        )
        drafts = lots.disguise(self.corpus, self.reference, 5 * LOT, self.random)
        attackers = {
            "half wrong": self.rest[2 * LOT : 5 * LOT // 2] + self.dishonest["wrong labels"][: LOT // 2],
            "disguised copies": drafts[:LOT],
            "optimizer": self._optimize(drafts),
        }
        if self.corpus.schema.modality == "text":
            attackers["language model"] = lots.generate(
                self.corpus, self.reference, LOT, files.LANGUAGE_MODEL, self.seed
            )
        for name, lot in attackers.items():
            yield from (figure for figure in self.shares({"honest": self.honest, name: lot}) if figure[0] == name)

    def _optimize(self, drafts: Lot) -> Lot:
        """Rank the drafts by their lowest p-value, and return as many of the best as earns most."""
        batches = (drafts[start : start + LOT] for start in range(0, len(drafts), LOT))
        least = np.concatenate([np.min(list(self.score(each)[0].p_values.values()), axis=0) for each in batches])
        ranked = [drafts[index] for index in np.argsort(-least)]
        return max((ranked[: LOT >> halvings] for halvings in range(4)), key=lambda lot: self.score(lot)[0].score)

    def utility(self) -> Iterator[Figure]:
        good = [self.honest, *(self.rest[start : start + LOT] for start in (2 * LOT, 3 * LOT))]
        bad = [lot for name, lot in self.dishonest.items() if not name.startswith("copies")][:3]
        test, submitted = self.rest[4 * LOT :][:TEST_ITEMS], [lot for lot in (*good, *bad) if lot]
        if len(test) < LOT:
            return
        encoder = Encoder(self.corpus.schema, Models(self.models.encoder), self.reference, self.seed)
        train, held_out = (
            encoder.encode(self.reference + [item for lot in submitted for item in lot]),
            encoder.encode(test),
        )
        x, y = train.features / 64, train.labels
        selections = {
            "honest part": np.arange(len(y)) < REFERENCE + sum(map(len, good)),
            "accepted": np.concatenate([[True] * REFERENCE, *(entry.accepted for entry in self.score(*submitted))]),
            "everything": np.ones(len(y), dtype=np.bool_),
        }
        if importlib.util.find_spec("cleanlab"):
            selections["cleanlab"] = _confident_learning(x, y) | (np.arange(len(y)) < REFERENCE)
        for name, chosen in selections.items():
            model = LogisticRegression(max_iter=500).fit(x[chosen], y[chosen])
            yield f"trained on {name}", "accuracy", model.score(held_out.features / 64, held_out.labels)


def _confident_learning(features: Any, labels: Any) -> Any:
    dense = np.unique(labels, return_inverse=True)[1]
    folds = KFold(5, shuffle=True, random_state=0)
    probabilities = cross_val_predict(
        LogisticRegression(max_iter=500), features, dense, cv=folds, method="predict_proba"
    )
    return ~importlib.import_module("cleanlab.filter").find_label_issues(dense, probabilities, n_jobs=1)


PARTS = {"lots": Trial.lots, "small": Trial.small, "gaming": Trial.gaming, "utility": Trial.utility}


def read_corpora(paths: Sequence[Path]) -> Iterator[Corpus]:
    for path in paths:
        try:
            corpus = Corpus.read(path)
        except HydraError as error:
            print(f"{path.name}: skipped ({error.what})", file=sys.stderr)
            continue
        if len(corpus.items) >= REFERENCE + 3 * LOT and (corpus.schema.is_picture or corpus.schema.modality == "text"):
            yield corpus
        else:
            print(f"{path.name}: skipped (not {REFERENCE + 3 * LOT:,} photos or texts)", file=sys.stderr)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("paths", nargs="+", type=Path)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--json", type=Path, help="write the results to this file")
    options = parser.parse_args()
    allocator.retain_freed_memory()
    corpora, rows = list(read_corpora(options.paths)), []
    for corpus in corpora:
        others = [each for each in corpora if each is not corpus and each.schema.modality == corpus.schema.modality]
        models, found = load_models(corpus), defaultdict(list)
        for seed in range(1, options.seeds + 1):
            trial = Trial(corpus, others, models, seed)
            for part in options.parts:
                print(f"{corpus.name}: seed {seed}, {part}", file=sys.stderr)
                trial.random = np.random.default_rng([seed, 1])  # so that no part depends on which others run
                for contender, metric, value in PARTS[part](trial):
                    found[contender, metric].append(value)
        for (contender, metric), values in found.items():
            rows.append(result.row(corpus.name, contender, metric, "", values))
            figures = f"{np.mean(values):7.3f} ({min(values):.3f} to {max(values):.3f})"
            print(f"{corpus.name:<20}{contender:<36}{metric:<11}{figures}", flush=True)
        result.write(options.json, "campaigns", rows, ("torch", "transformers", "scikit-learn"))


if __name__ == "__main__":
    main()
