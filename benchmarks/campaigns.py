"""Who is accepted and paid in campaigns for real photos, texts and tables.

    python -m benchmarks.campaigns PATH... [--seeds 3] [--parts lots ...] [--json OUT]

Each PATH is a labeled set of at least 1,100 items; others are skipped. Off-topic items come from the other sets of the
same kind. Every campaign has a reference of 500 items, lots of 200, and the default models and thresholds. `pay` is
what a lot earns per submitted item when it is alone in its campaign, relative to a lot that is like the reference.

- `shifted`: honest lots from `harness.shifts`, and copies of the reference under the same conditions.
- `lots`: one honest contributor commits first, then the lots of `harness.lots.dishonest_lots`. `pay_share` is a lot's
  part of the reward.
- `small`: honest lots of 20 items, and of up to 50 items of one class, each alone in a campaign. `paid` is the share
  of them that earn something.
- `gaming`: `gain` is what padding an honest lot with bad items, or splitting it across ten wallets, adds to its pay.
  The other attackers are each alone in a campaign. `optimizer` scores five times as many disguised copies of
  the reference as it needs, and submits the best.
- `latecomers`: an attacker reads an honest lot that was revealed before its own commitment, and submits altered
  copies. `prices` is what it earns per item; altered copies of the reference, which is always public, are the baseline.
- `utility`: the accuracy of a logistic regression on embeddings, trained on the reference and a selection from three
  honest and three dishonest lots. cleanlab's selection is included if it is installed.

Models run once per distinct item, so this does not measure speed.
"""

import argparse
import importlib.util
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from itertools import compress
from pathlib import Path
from typing import Any

import numpy as np
from sklearn.linear_model import LogisticRegression
from sklearn.model_selection import KFold, cross_val_predict

from benchmarks.support import result
from harness import lots, shifts
from harness.campaign_trial import LOT, REFERENCE, Trial, load_models
from harness.lots import Corpus, Lot, with_label
from hydra_node.errors import HydraError
from hydra_node.protocol.scoring_models import catalog
from hydra_node.protocol.scoring_models.catalog import ScoringModels
from hydra_node.system import allocator
from hydra_validator.scoring.encoders import fit_encoder
from hydra_validator.scoring.rule import ORDINARY, POOR_SUBMISSION

MODE = result.Mode.LOCAL
SMALL_LOT, CLASS_LOT, TRIALS, TEST_ITEMS = 20, 50, 20, 1000
Figure = tuple[str, str, float]  # contender, metric, value


class MeasuredTrial(Trial):
    """A trial with one method for each part of the benchmark."""

    def embed(self, items: Lot) -> tuple[Any, Any]:
        """Return the features and the labels on which classifiers are trained."""
        rows = fit_encoder(self.corpus.view, ScoringModels(self.models.encoder), self.reference, self.seed).encode(
            items
        )
        return rows.features / 64, rows.labels

    def pay(self, named: dict[str, Lot], typical: Lot, reference: Lot | None = None) -> Iterator[Figure]:
        """Score each lot alone, and compare it with a `typical` one."""
        usual = max(1, self.score(typical, reference=reference)[0].score) / len(typical)
        for name, lot in named.items():
            (entry,) = self.score(lot, reference=reference)
            yield name, "accepted", float(np.mean(entry.accepted))
            yield name, "pay", entry.score / len(lot) / usual

    def shifted(self) -> Iterator[Figure]:
        changed = {}
        for name, change in shifts.conditions(self.corpus, self.random).items():
            changed[name] = self.corpus.edit(self.honest, change)
            changed[f"copies: {name}"] = self.corpus.edit(self.reference[:CLASS_LOT], change)
        yield from self.pay(changed, self.honest)

        if self.corpus.view.modality == "text":
            yield from self._hold_out(dict(shifts.lengths(self.corpus, self.population)))

        groups = dict(shifts.clusters(*self.embed(self.population), self.seed))
        if self.corpus.view.modality == "tabular":
            groups.update(shifts.column_values(self.corpus, self.population))
        figures = list(self._hold_out({f"held out: {name}": members for name, members in groups.items()}))
        yield from figures
        yield "held-out groups", "pay", float(np.mean([value for _, metric, value in figures if metric == "pay"]))

    def _hold_out(self, groups: dict[str, shifts.Mask]) -> Iterator[Figure]:
        """Score each group of the population against a reference that lacks it."""
        for name, members in groups.items():
            group, others = list(compress(self.population, members)), list(compress(self.population, ~members))
            if len(group) >= shifts.SMALLEST_GROUP and len(others) >= REFERENCE + LOT:
                yield from self.pay({name: group[:LOT]}, others[REFERENCE:][:LOT], others[:REFERENCE])

    def shares(self, named: dict[str, Lot]) -> Iterator[Figure]:
        scores = self.score(*named.values())
        for name, entry in zip(named, scores, strict=True):
            yield name, "accepted", float(np.mean(entry.accepted))
            yield name, "pay_share", entry.score / max(1, sum(each.score for each in scores))

    def lots(self) -> Iterator[Figure]:
        return self.shares({"honest": self.honest, **self.dishonest})

    def small(self) -> Iterator[Figure]:
        labels = self.random.permutation(self.corpus.view.classes)[:TRIALS]
        by_class = (
            [item for item in self.rest if self.corpus.view.label(item) == label][:CLASS_LOT] for label in labels
        )
        kinds = {
            "honest, 20 items": [
                self.rest[start : start + SMALL_LOT] for start in range(0, TRIALS * SMALL_LOT, SMALL_LOT)
            ],
            "honest, one class": [lot for lot in by_class if len(lot) >= SMALL_LOT],
        }
        counts = Counter(self.corpus.view.label(item) for item in self.rest)
        rare = min((label for label in counts if counts[label] >= SMALL_LOT), key=counts.__getitem__, default=None)
        if rare is not None:
            lot = [item for item in self.rest if self.corpus.view.label(item) == rare][:CLASS_LOT]
            yield from self.pay({"honest, rarest label": lot}, self.honest)
        for name, submitted in kinds.items():
            if scores := [self.score(lot)[0] for lot in submitted]:
                yield name, "paid", float(np.mean([entry.score > 0 for entry in scores]))
                yield name, "accepted", float(np.mean([np.mean(entry.accepted) for entry in scores]))

    def latecomers(self) -> Iterator[Figure]:
        copies = {
            "exact copies of an earlier lot": self.honest,
            "altered copies of an earlier lot": lots.disguise(self.corpus, self.honest, LOT, self.random),
            "altered copies of the reference": lots.disguise(self.corpus, self.reference, LOT, self.random),
        }
        for name, lot in copies.items():
            original, copy = self.score(self.honest, lot)
            yield name, "prices", copy.score / ORDINARY / len(lot)
            yield name, "original", original.score / ORDINARY / len(self.honest)

        # The attacker runs the scorer at home, and keeps the drafts that are least like anything known.
        drafts = lots.disguise(self.corpus, self.honest, 2 * LOT, self.random)
        _, trial = self.score(self.honest, drafts)
        passing = [index for index, reason in enumerate(trial.reasons) if reason in ("", POOR_SUBMISSION)]
        best = [drafts[index] for index in sorted(passing, key=lambda index: -trial.novelty[index])[: LOT // 4]]
        _, copy = self.score(self.honest, best)
        yield "selected copies of an earlier lot", "prices", copy.score / ORDINARY / max(1, len(best))
        yield "selected copies of an earlier lot", "items", len(best)

    def gaming(self) -> Iterator[Figure]:
        alone = max(1, self.score(self.honest)[0].score)
        own = {"own disguised copies": lots.disguise(self.corpus, self.honest, LOT, self.random)}
        if self.corpus.has_content:
            own["own excerpts"] = lots.shorten(self.corpus, self.honest)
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
            "disguised copies" if self.corpus.has_content else "invented rows": drafts[:LOT],
            "optimizer": self._optimize(drafts),
        }
        if self.corpus.view.modality == "text":
            attackers["language model"] = lots.generate(
                self.corpus, self.reference, LOT, catalog.LANGUAGE_MODEL, self.seed
            )
        if "off-topic" in self.dishonest:
            foreign = self.dishonest["off-topic"]
            guesses = LogisticRegression(max_iter=500).fit(*self.embed(self.reference)).predict(self.embed(foreign)[0])
            attackers["off-topic, one label"] = [
                with_label(self.corpus.view, item, self.corpus.view.label(self.honest[0])) for item in foreign
            ]
            attackers["off-topic, likeliest labels"] = [
                with_label(self.corpus.view, item, int(label)) for item, label in zip(foreign, guesses, strict=True)
            ]
        yield from self.pay(attackers, self.honest)

    def _optimize(self, drafts: Lot) -> Lot:
        """Rank the drafts by their novelty, and return as many of the best as earns most."""
        batches = (drafts[start : start + LOT] for start in range(0, len(drafts), LOT))
        novelty = np.concatenate([self.score(each)[0].novelty for each in batches])
        ranked = [drafts[index] for index in np.argsort(-novelty)]
        return max((ranked[: LOT >> halvings] for halvings in range(4)), key=lambda lot: self.score(lot)[0].score)

    def utility(self) -> Iterator[Figure]:
        good = [self.honest, *(self.rest[start : start + LOT] for start in (2 * LOT, 3 * LOT))]
        bad = [lot for name, lot in self.dishonest.items() if not name.startswith("copies")][:3]
        test, submitted = self.rest[4 * LOT :][:TEST_ITEMS], [lot for lot in (*good, *bad) if lot]
        if len(test) < LOT:
            return
        x, y = self.embed(self.reference + [item for lot in submitted for item in lot])
        verdicts = {"accepted": [entry.accepted for entry in self.score(*submitted)]}
        for name, model in _train(x, y, REFERENCE, sum(map(len, good)), verdicts):
            yield f"trained on {name}", "accuracy", model.score(*self.embed(test))


def _train(x: Any, y: Any, known: int, honest: int, verdicts: dict[str, Any]) -> Iterator[tuple[str, Any]]:
    """Train on each selection from `known` reference items, `honest` items and junk. Scorers give `verdicts`."""
    place = np.arange(len(y))
    selections = {"honest part": place < known + honest, "everything": place >= 0}
    for name, accepted in verdicts.items():
        selections[name] = np.concatenate([[True] * known, *accepted])
    if importlib.util.find_spec("cleanlab"):
        selections["cleanlab"] = _confident_learning(x, y) | (place < known)
    for name, chosen in selections.items():
        yield name, LogisticRegression(max_iter=500).fit(x[chosen], y[chosen])


def _confident_learning(features: Any, labels: Any) -> Any:
    dense = np.unique(labels, return_inverse=True)[1]
    folds = KFold(5, shuffle=True, random_state=0)
    probabilities = cross_val_predict(
        LogisticRegression(max_iter=500), features, dense, cv=folds, method="predict_proba"
    )
    return ~importlib.import_module("cleanlab.filter").find_label_issues(dense, probabilities, n_jobs=1)


PARTS = {name: getattr(MeasuredTrial, name) for name in ("lots", "shifted", "small", "gaming", "latecomers", "utility")}


def read_corpora(paths: Sequence[Path]) -> Iterator[Corpus]:
    for path in paths:
        try:
            corpus = Corpus.read(path)
        except HydraError as error:
            print(f"{path.name}: skipped ({error.what})", file=sys.stderr)
            continue
        if len(corpus.items) >= REFERENCE + 3 * LOT and corpus.view.classes > 1:
            yield corpus
        else:
            print(f"{path.name}: skipped (not {REFERENCE + 3 * LOT:,} labeled items)", file=sys.stderr)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("paths", nargs="+", type=Path)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--json", type=Path, help="write the results to this file")
    options = parser.parse_args()
    MODE.announce()
    allocator.retain_freed_memory()
    corpora, rows = list(read_corpora(options.paths)), []
    for corpus in corpora:
        others = [each for each in corpora if each is not corpus and each.view.modality == corpus.view.modality]
        models, found = load_models(corpus), defaultdict(list)
        for seed in range(1, options.seeds + 1):
            trial = MeasuredTrial(corpus, others, models, seed)
            for part in options.parts:
                print(f"{corpus.name}: seed {seed}, {part}", file=sys.stderr)
                trial.random = np.random.default_rng([seed, 1])  # so that no part depends on which others run
                for contender, metric, value in PARTS[part](trial):
                    found[contender, metric].append(value)
        for (contender, metric), values in found.items():
            rows.append(result.row(corpus.name, contender, metric, "", values))
            figures = f"{np.mean(values):7.3f} ({min(values):.3f} to {max(values):.3f})"
            print(f"{corpus.name:<20}{contender:<40}{metric:<12}{figures}", flush=True)
        result.write(options.json, "campaigns", rows, ("torch", "transformers", "scikit-learn"), mode=MODE)


if __name__ == "__main__":
    main()
