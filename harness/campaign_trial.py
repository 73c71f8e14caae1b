"""A real corpus, split into a reference, an honest lot and dishonest ones, and scored with the default models."""

import sys
from collections.abc import Callable, Sequence
from typing import Any, cast

import numpy as np

from harness import lots
from harness.lots import Corpus, Lot
from hydra_node.campaigns.reference import locate_models, read_located
from hydra_node.protocol.scoring_models.catalog import ScoringModels
from hydra_validator.scoring.results import RevealedSubmission, SubmissionScore
from hydra_validator.scoring.score import score_campaign

REFERENCE, LOT, POPULATION = 500, 200, 4000


def memoize(compute: Callable[[list[Any]], Any], key: Callable[[Any], object]) -> Callable[[Sequence[Any]], list[Any]]:
    """Cache the results of a batched function by item."""
    known: dict[object, Any] = {}

    def cached(inputs: Sequence[Any]) -> list[Any]:
        if missing := {key(each): each for each in inputs if key(each) not in known}:
            known.update(zip(missing, compute(list(missing.values())), strict=True))
        return [known[key(each)] for each in inputs]

    return cached


def load_models(corpus: Corpus) -> ScoringModels:
    located = locate_models(corpus.view, "", "", lambda text: print(text, file=sys.stderr))
    models = ScoringModels.load(read_located(located), corpus.view.modality)
    if models.encoder is None:
        return models
    encoder, language = cast(Any, models.encoder), cast(Any, models.language)
    embed = memoize(encoder.embed, lambda each: each if isinstance(each, str) else each.tobytes())
    encoder.embed = lambda inputs: np.stack(embed(inputs))
    if language is not None:
        language.losses = memoize(language.losses, tuple)
    return models


class Trial:
    """One split of a corpus."""

    def __init__(self, corpus: Corpus, others: Sequence[Corpus], models: ScoringModels, seed: int) -> None:
        self.corpus, self.models, self.seed = corpus, models, seed
        self.random = np.random.default_rng(seed)
        self.order = self.random.permutation(len(corpus.items))
        shuffled = [corpus.items[index] for index in self.order]
        self.reference, self.rest = shuffled[:REFERENCE], shuffled[REFERENCE:]
        self.population, self.honest = shuffled[:POPULATION], self.rest[:LOT]
        self.dishonest = lots.dishonest_lots(corpus, self.reference, self.rest[LOT : 3 * LOT], others, self.random)

    def score(self, *submitted: Lot, reference: Lot | None = None) -> tuple[SubmissionScore, ...]:
        entries = [RevealedSubmission(number, str(number), tuple(lot)) for number, lot in enumerate(submitted)]
        known = reference or self.reference
        return score_campaign(known, entries, self.corpus.view, seed=self.seed, models=self.models).submissions
