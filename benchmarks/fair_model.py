"""Does bought data make a model fairer, although about half of the lots cheat?

    python -m benchmarks.fair_model DATA... [--seeds 5] [--json OUT]

Each DATA is a labeled table, or a set of texts or photos. `harness.skewed_campaign` makes a reference that has only
three examples of half of its groups, four honest lots, and the cheats' lots. A logistic regression on the encoder's
features is trained on the reference and on each contender's selection:

- `reference`: nothing else.
- `everything`: all lots.
- `open`: what the scorer accepts from strangers, without a review.
- `invited`: what it accepts in a campaign for invited contributors only: the honest ones, and a careless one.
- `cheated`: the same with one more invited contributor, who swaps every label.
- `reviewed`: that without the lots which the sponsor's review marks as contradicting others.
- `honest`: the honest lots.

`worst_group` is the accuracy on the weakest group, against two lazy and three shrewd cheats. `worst_group_lazy` is the
same against four lazy cheats. Lots commit in random order. The table gives the means over the seeds.
`marked` is the share of the `honest`, `careless` and `cheat` lots that the review marks.
"""

import argparse
import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, compress
from pathlib import Path
from typing import Any

import numpy as np
from sklearn.linear_model import LogisticRegression

from benchmarks.support import result
from harness.campaign_trial import load_models
from harness.lots import Corpus, Lot
from harness.skewed_campaign import SkewedCampaign
from hydra_node.collection.review.comparing import Bought, compare
from hydra_node.errors import HydraError
from hydra_node.protocol.campaigns.scores import Standing
from hydra_node.protocol.scoring_models.catalog import ScoringModels
from hydra_node.system import allocator
from hydra_validator.scoring.encoders import Encoder, fit_encoder
from hydra_validator.scoring.results import RevealedSubmission
from hydra_validator.scoring.score import score_campaign

MODE = result.Mode.LOCAL
CONTENDERS = ("reference", "everything", "open", "invited", "cheated", "reviewed", "honest")
METRICS = ("worst_group", "worst_group_lazy")
_FEATURE_SCALE = 64


@dataclass(frozen=True)
class Sponsor:
    """Buys data for one campaign, and trains on it."""

    campaign: SkewedCampaign
    models: ScoringModels
    encoder: Encoder
    seed: int

    def buy(self, lots: Sequence[Lot], standing: Standing) -> list[Lot]:
        """Return the items of each lot that the scorer accepts."""
        order = np.random.default_rng(self.seed).permutation(len(lots)).tolist()
        entries = [RevealedSubmission(place, str(place), tuple(lots[place]), standing=standing) for place in order]
        view = self.campaign.corpus.view
        scores = score_campaign(self.campaign.reference, entries, view, seed=self.seed, models=self.models)
        accepted = {entry.submission_id: entry.accepted for entry in scores.submissions}
        return [list(compress(lot, accepted[place])) for place, lot in enumerate(lots)]

    def review(self, lots: Sequence[Lot]) -> list[bool]:
        """Return for each bought lot whether the review marks it."""
        bought = {number: Bought(str(number), dict(enumerate(lot))) for number, lot in enumerate(lots, 1)}
        results = compare(self.campaign.corpus.view, self.campaign.reference, bought, self.models)
        return [number in results and results[number].contradicts is not None for number in bought]

    def train(self, lots: Sequence[Lot]) -> Any:
        """Return a classifier of the reference and these lots."""
        items = list(chain(self.campaign.reference, *lots))
        return LogisticRegression(max_iter=500).fit(self.features(items), self.campaign.corpus.view.labels(items))

    def worst_group(self, lots: Sequence[Lot]) -> float:
        """Return the accuracy of that classifier on its weakest group."""
        model, tests = self.train(lots), self.campaign.tests
        return min(float(np.mean(model.predict(self.features(tests[group])) == group.label)) for group in tests)

    def features(self, items: Lot) -> Any:
        return self.encoder.encode(items).features / _FEATURE_SCALE


def measure(corpus: Corpus, models: ScoringModels, seed: int) -> Iterator[tuple[str, str, float]]:
    """Yield each metric with each contender and its value. Raises HydraError if the corpus is too small."""
    random = np.random.default_rng(seed)
    campaign = SkewedCampaign.draw(corpus, random)
    encoder = fit_encoder(corpus.view, ScoringModels(models.encoder), campaign.reference, seed)
    sponsor = Sponsor(campaign, models, encoder, seed)
    first_model = sponsor.train([])
    lazy = list(campaign.lazy_cheats(random).values())
    shrewd = list(campaign.shrewd_cheats(lambda lot: first_model.predict(sponsor.features(lot)), random).values())
    trusted = [*campaign.honest, campaign.careless(random)]
    invited = sponsor.buy(trusted, Standing.INVITED)
    cheated = sponsor.buy([*trusted, campaign.swapped()], Standing.INVITED)
    marks = sponsor.review(cheated)
    *honest_marks, careless_mark, cheat_mark = marks
    yield "marked", "honest", float(np.mean(honest_marks))
    yield "marked", "careless", float(careless_mark)
    yield "marked", "cheat", float(cheat_mark)
    accuracy = {
        "reference": sponsor.worst_group([]),
        "invited": sponsor.worst_group(invited),
        "cheated": sponsor.worst_group(cheated),
        "reviewed": sponsor.worst_group([lot for lot, is_marked in zip(cheated, marks, strict=True) if not is_marked]),
        "honest": sponsor.worst_group(campaign.honest),
    }
    for metric, cheats in zip(METRICS, (lazy[:2] + shrewd, lazy), strict=True):
        submitted = campaign.honest + cheats
        accuracy["everything"] = sponsor.worst_group(submitted)
        accuracy["open"] = sponsor.worst_group(sponsor.buy(submitted, Standing.STRANGER))
        for contender in CONTENDERS:
            yield metric, contender, accuracy[contender]


def run(corpus: Corpus, models: ScoringModels, seeds: range) -> list[result.Row]:
    """Measure one corpus, and print its lines of the table."""
    found = defaultdict(list)
    for seed in seeds:
        print(f"{corpus.name}: seed {seed}", file=sys.stderr)
        for metric, contender, value in measure(corpus, models, seed):
            found[metric, contender].append(value)
    for metric in METRICS:
        means = "".join(f"{np.mean(found[metric, contender]):12.3f}" for contender in CONTENDERS)
        print(f"{corpus.name:<24}{metric:<18}{means}", flush=True)
    shares = [f"{lots} {np.mean(values):.0%}" for (metric, lots), values in found.items() if metric == "marked"]
    print(f"{corpus.name:<24}marked by the review: {', '.join(shares)}", flush=True)
    return [
        result.row(corpus.name, contender, metric, "", values) | {"mean": float(np.mean(values)), "values": values}
        for (metric, contender), values in found.items()
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("paths", nargs="+", type=Path, metavar="DATA")
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--json", type=Path, help="write the results to this file")
    options = parser.parse_args()
    MODE.announce()
    allocator.retain_freed_memory()
    print(" " * 42 + "".join(f"{contender:>12}" for contender in CONTENDERS))
    rows = []
    for path in options.paths:
        try:
            corpus = Corpus.read(path)
            rows += run(corpus, load_models(corpus), range(1, options.seeds + 1))
        except HydraError as error:
            print(f"{path.name}: skipped ({error})", file=sys.stderr)
        result.write(options.json, "fair_model", rows, ("torch", "transformers", "scikit-learn"), mode=MODE)
    if not rows:
        sys.exit("no file could be measured")


if __name__ == "__main__":
    main()
