"""A campaign's score: every item's bucket and every rejected item's reason, as deterministic integers."""

import hashlib
import itertools
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from hydra_node.datasets.items import Item
from hydra_node.errors import HydraError
from hydra_node.protocol.campaigns.coverage import GroupCounts, count_reference, distinct_items
from hydra_node.protocol.campaigns.policy import MIN_REFERENCE
from hydra_node.protocol.campaigns.prompts import Prompts
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.campaigns.scores import Standing
from hydra_node.protocol.campaigns.unchecked_cases import UncheckedCases, is_reference_too_small, sorted_by_digest
from hydra_node.protocol.campaigns.wanted_groups import WantedGroup, find_groups
from hydra_node.protocol.scoring_models.catalog import ScoringModels
from hydra_validator.scoring.prompt_answers import AnsweredPrompts, Authorship
from hydra_validator.scoring.rule import MALFORMED

EMPTY = "empty"
MAX_REFERENCE = 100_000
NO_MODELS = ScoringModels()


class InvalidReferenceError(HydraError):
    """A reference set that nothing can be measured against."""


@dataclass(frozen=True, slots=True)
class RevealedSubmission:
    """One revealed submission as its validator holds it. `fault` says why there is nothing to score."""

    submission_id: int
    contributor: str
    items: tuple[Item, ...]
    fault: str = ""
    standing: Standing = Standing.STRANGER


@dataclass(frozen=True, slots=True)
class SubmissionScore:
    """Per item, in the submission's order: bucket (0 when rejected) and reason ("" when accepted).

    `anomaly` is 0 for an item that is not scored. `novelty` covers only the scored items, and `matrix` is the SHA-256
    of their features.
    `extra` is what items of wanted groups earn beyond their buckets, in the same unit.
    `unchecked` holds the places of the accepted items that the scorer could not judge.
    """

    submission_id: int
    contributor: str
    buckets: tuple[int, ...]
    reasons: tuple[str, ...]
    fault: str
    anomaly: tuple[int, ...] = ()
    novelty: tuple[float, ...] = ()
    matrix: bytes = bytes(32)
    extra: int = 0
    standing: Standing = Standing.STRANGER
    unchecked: tuple[int, ...] = ()

    @property
    def accepted(self) -> tuple[bool, ...]:
        return tuple(not reason for reason in self.reasons)

    @property
    def score(self) -> int:
        return sum(self.buckets) + self.extra


@dataclass(frozen=True, slots=True)
class CampaignScore:
    """The scores of all submissions, in chain order, and what they mean for each group."""

    submissions: tuple[SubmissionScore, ...]
    groups: tuple[GroupCounts, ...] = ()

    @property
    def score(self) -> int:
        return sum(submission.score for submission in self.submissions)


def seed_of(round_seed: bytes, job_id: int) -> int:
    """The campaign's seed: nobody knew it when the last payload was committed."""
    digest = hashlib.sha256(b"hydra-score" + round_seed + job_id.to_bytes(32, "big")).digest()
    return int.from_bytes(digest[:4], "big") >> 1


def score_campaign(
    reference: Sequence[Item], submissions: Iterable[RevealedSubmission], view: RowView, **options: Any
) -> CampaignScore:
    """Score a campaign. Bad submissions get reasons, not exceptions.

    Args:
        reference: The sponsor's reference set.
        submissions: The revealed submissions, in the order of their commits on chain. Only one is held at a time.
        view: The scorer's view of the items.
        **options: The keyword arguments of `CampaignScorer`, of which `seed` is required.

    Raises:
        InvalidReferenceError: The reference is too small, too large or malformed.
    """
    scorer = CampaignScorer(reference, view, **options)
    scores = tuple(map(scorer.add, submissions))
    has_items = any(not entry.fault for entry in scores)
    return CampaignScore(scores, scorer.tally.groups(reference) if has_items else ())


class CampaignScorer:
    """Scores the submissions of a campaign one after another.

    Args:
        reference: The sponsor's reference set.
        view: The scorer's view of the items.
        seed: Random seed from 0 to 2^31 - 1, which contributors do not know when they commit.
        models: The pretrained models that the policy pins.
        wants: The groups that the sponsor asks for.
        languages: The ISO 639 codes of the languages that it accepts besides those of the reference.
        prompts: The prompts that it has posted, if any.
        cache: The folder of the campaign's `FeatureStore`. Without one, all features stay in memory.

    Raises:
        InvalidReferenceError: The reference is too small, too large or malformed.
    """

    def __init__(
        self,
        reference: Sequence[Item],
        view: RowView,
        *,
        seed: int,
        models: ScoringModels = NO_MODELS,
        wants: Sequence[WantedGroup] = (),
        languages: Sequence[str] = (),
        prompts: Prompts | None = None,
        cache: Path | None = None,
    ) -> None:
        # These take seconds to import, and a validator needs them only in its sandboxes.
        from hydra_validator.scoring.encoders import fit_encoder
        from hydra_validator.scoring.feature_store import FeatureStore
        from hydra_validator.scoring.item_scorer import ItemScorer, SmallReferenceScorer

        check_reference(reference, view, has_prompts=prompts is not None)
        known = sorted_by_digest(view, reference)
        authorship = Authorship.of(prompts)
        self.view = view
        self.store = FeatureStore(cache)
        self.tally = GroupTally(view, wants)
        self.answered = AnsweredPrompts(prompts) if prompts else None
        if is_reference_too_small(view, known):
            self.items: ItemScorer | SmallReferenceScorer = SmallReferenceScorer(view, authorship, known, self.store)
        else:
            encoder = fit_encoder(view, models, known, seed)
            exempt = UncheckedCases.of(view, reference, languages)
            self.items = ItemScorer(reference, encoder, exempt, authorship, seed=seed, store=self.store)

    def add(self, entry: RevealedSubmission) -> SubmissionScore:
        """Score the next submission, and apply the sponsor's policy. The order matters: a copy belongs to the first."""
        fault = entry.fault or ("" if entry.items else EMPTY)
        score = SubmissionScore(entry.submission_id, entry.contributor, (), (), fault, standing=entry.standing)
        if fault:
            return score
        is_well_formed = np.array([self.view.is_well_formed(item) for item in entry.items])
        faults = ["" if each else MALFORMED for each in is_well_formed]
        if self.answered:
            faults = self.answered.find_faults(entry.contributor, entry.items, faults)
        if all(faults):
            zeros = (0,) * len(faults)
            return self.tally.add(replace(score, buckets=zeros, reasons=tuple(faults), anomaly=zeros), entry.items)

        # What is encoded does not depend on earlier submissions, so the store has it whatever their order was.
        rows = self.store.rows(list(itertools.compress(entry.items, is_well_formed)), self.items.encode)
        reasons = np.array(faults, dtype=object)
        sound = reasons == ""
        rows = rows.take(sound[is_well_formed])
        is_invited = entry.standing is not Standing.STRANGER
        verdicts = self.items.score(list(itertools.compress(entry.items, sound)), rows, is_invited=is_invited)

        # Put the verdicts back in the order of the submission.
        buckets, anomaly = np.zeros((2, len(faults)), np.int64)
        buckets[sound], reasons[sound], anomaly[sound] = verdicts.buckets, verdicts.reasons, verdicts.anomaly
        score = replace(
            score,
            buckets=tuple(buckets.tolist()),
            reasons=tuple(reasons),
            anomaly=tuple(anomaly.tolist()),
            novelty=tuple(verdicts.novelty.tolist()),
            matrix=hashlib.sha256(rows.features.tobytes()).digest(),
            unchecked=tuple(np.flatnonzero(sound)[verdicts.unchecked].tolist()),
        )
        if self.answered:
            self.answered.add(entry.contributor, itertools.compress(entry.items, score.accepted))
            if entry.standing is Standing.STRANGER:  # it may have taken its answers from earlier submissions
                score = replace(score, unchecked=tuple(np.flatnonzero(score.accepted).tolist()))
        return self.tally.add(score, entry.items)


def check_reference(items: Sequence[Item], view: RowView, *, has_prompts: bool = False) -> None:
    """Raise InvalidReferenceError unless items can be measured against these."""
    remedy = "use another reference set; for texts, put one in each row of a CSV or JSONL file"
    for place, item in enumerate(items):
        if not view.is_well_formed(item):
            raise InvalidReferenceError(f"item {place} of the reference set is malformed or blank", remedy=remedy)
    count = len(distinct_items(view, items))
    least = 0 if has_prompts else MIN_REFERENCE
    if count < least or len(items) > MAX_REFERENCE:
        raise InvalidReferenceError(
            f"the reference set has {len(items)} items, {count} of them distinct",
            expected=f"{least} to {MAX_REFERENCE}",
            remedy=remedy,
        )


class GroupTally:
    """Applies a policy's extra pay to scored submissions, and counts them by group."""

    def __init__(self, view: RowView, wants: Sequence[WantedGroup]) -> None:
        self._view = view
        self._wants = wants
        self._extra_percent = {number: want.extra_percent for number, want in enumerate(wants, view.classes)}
        self._submitted: Counter[int] = Counter()
        self._accepted: Counter[int] = Counter()

    def add(self, score: SubmissionScore, items: Sequence[Item]) -> SubmissionScore:
        """Count a submission's `items`, and return its `score` with the extra pay applied."""
        hundredths = 0
        sound = {place: item for place, item in enumerate(items) if score.reasons[place] != MALFORMED}
        for place, groups in zip(sound, find_groups(self._view, self._wants, list(sound.values())), strict=True):
            self._submitted.update(groups)
            if not score.buckets[place]:
                continue
            self._accepted.update(groups)
            # Extras do not add up, which would reward inventing a row that is in every group.
            hundredths += score.buckets[place] * max(self._extra_percent.get(number, 0) for number in groups)
        if score.standing is Standing.STRANGER:
            hundredths = 0  # it costs nothing to claim that an item is in a group
        unchecked = tuple(place for place in score.unchecked if score.buckets[place])
        # Rounding each item instead would turn +2% of a typical bucket into nothing.
        return replace(score, extra=hundredths // 100, unchecked=unchecked)

    def groups(self, reference: Sequence[Item]) -> tuple[GroupCounts, ...]:
        """Return the counts of every wanted group, and of every class."""
        return tuple(
            (number, known, self._submitted[number], self._accepted[number])
            for number, known in enumerate(count_reference(self._view, self._wants, reference))
        )
