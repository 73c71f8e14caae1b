"""Score a whole campaign: give each submitted item a whole number as its score, or a reason for its rejection.

The result is deterministic, so all validators get the same one.
"""

import hashlib
import itertools
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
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
from hydra_validator.scoring.judges import JudgmentScorer
from hydra_validator.scoring.prompt_answers import AnsweredPrompts, Authorship
from hydra_validator.scoring.results import EMPTY, CampaignScore, RevealedSubmission, SubmissionScore
from hydra_validator.scoring.rule import MALFORMED

MAX_REFERENCE = 100_000
"""The most items that a sponsor's reference set may have."""
NO_MODELS = ScoringModels()
"""Stands for a campaign that uses no pretrained models."""


class InvalidReferenceError(HydraError):
    """The sponsor's reference set, with which submissions are compared, is malformed, too small or too large."""


def seed_of(round_seed: bytes, job_id: int) -> int:
    """Derive the 31-bit random seed for scoring a campaign from the beacon's value for its round.

    Nobody knew that value while submissions were still accepted, so no contributor could tailor items to it.
    """
    digest = hashlib.sha256(b"hydra-score" + round_seed + job_id.to_bytes(32, "big")).digest()
    return int.from_bytes(digest[:4], "big") >> 1


def score_campaign(
    reference: Sequence[Item], submissions: Iterable[RevealedSubmission], view: RowView, **options: Any
) -> CampaignScore:
    """Score all submissions of a campaign against its reference set. Bad submissions get reasons, not exceptions.

    Args:
        reference: The sponsor's clean examples.
        submissions: The submissions, in the order of their commitments on chain. Only one is held at a time.
        view: Reads the content and the label of the campaign's items.
        **options: The keyword arguments of `CampaignScorer`, of which `seed` is required.

    Raises:
        InvalidReferenceError: The reference is too small, too large or malformed.
    """
    scorer = new_scorer(reference, view, **options)
    scores = tuple(map(scorer.add, submissions))
    if isinstance(scorer, JudgmentScorer):
        return scorer.finish()
    has_items = any(not entry.fault for entry in scores)
    return CampaignScore(scores, scorer.tally.groups(reference) if has_items else ())


def new_scorer(reference: Sequence[Item], view: RowView, **options: Any) -> CampaignScorer | JudgmentScorer:
    """Return the scorer for a campaign's kind of items. The arguments are those of `CampaignScorer`."""
    return JudgmentScorer(options["prompts"]) if view.has_judgments else CampaignScorer(reference, view, **options)


class CampaignScorer:
    """Learns from a campaign's reference set, and then scores its submissions one after another.

    It remembers a small part of each accepted item, in order to reject later copies.

    Args:
        reference: The sponsor's clean examples.
        view: Reads the content and the label of the campaign's items.
        seed: A random seed from 0 to 2^31 - 1, which contributors do not know when they commit.
        models: The pretrained models that encode the items.
        wants: The groups of items for which the sponsor pays extra.
        languages: The ISO 639 codes of the languages that the sponsor accepts besides those of the reference.
        prompts: The prompts that the sponsor has posted for contributors to answer, if any.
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
        """Score the next submission, and remember its accepted items so that later copies of them are rejected.

        Call this in the order of the commitments on chain, because an item belongs to whoever has submitted it first.
        """
        fault = entry.fault or ("" if entry.items else EMPTY)
        score = SubmissionScore(entry.submission_id, entry.contributor, (), (), fault, standing=entry.standing)
        if fault:
            return score
        is_well_formed = np.array([self.view.is_well_formed(item) for item in entry.items])
        faults = ["" if each else MALFORMED for each in is_well_formed]
        is_invited = entry.standing is not Standing.STRANGER
        if self.answered:
            faults = self.answered.find_faults(entry.contributor, entry.items, faults, is_invited=is_invited)
        if all(faults):
            zeros = (0,) * len(faults)
            return self.tally.add(replace(score, buckets=zeros, reasons=tuple(faults), anomaly=zeros), entry.items)

        # What is encoded does not depend on earlier submissions, so the store has it whatever their order was.
        rows = self.store.rows(list(itertools.compress(entry.items, is_well_formed)), self.items.encode)
        reasons = np.array(faults, dtype=object)
        sound = reasons == ""
        rows = rows.take(sound[is_well_formed])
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
    """Raise InvalidReferenceError unless `items` can serve as a campaign's reference set, to compare submissions with.

    All items must be well-formed. There must be at least `MIN_REFERENCE` distinct ones, and at most `MAX_REFERENCE` in
    all.

    Args:
        items: The sponsor's examples.
        view: Reads the content and the label of the campaign's items.
        has_prompts: Whether the sponsor has posted prompts for contributors to answer. There is then no minimum.
    """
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
    """Counts a campaign's items by class and by wanted group, and adds the sponsor's extra pay for wanted groups.

    A wanted group is a kind of item that the sponsor has asked for with `--want`.
    """

    def __init__(self, view: RowView, wants: Sequence[WantedGroup]) -> None:
        self._view = view
        self._wants = wants
        self._extra_percent = {number: want.extra_percent for number, want in enumerate(wants, view.classes)}
        self._submitted: Counter[int] = Counter()
        self._accepted: Counter[int] = Counter()

    def add(self, score: SubmissionScore, items: Sequence[Item]) -> SubmissionScore:
        """Count a scored submission's `items` by group, and return its `score` with the extra pay for wanted groups.

        Only invited contributors get extra pay.
        """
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
        """Return a tuple (index, reference items, submitted items, accepted items) for each group of the campaign.

        The groups are the classes and the kinds of item that the sponsor has asked for. The last three values are
        counts, and `reference` is the sponsor's reference set.
        """
        return tuple(
            (number, known, self._submitted[number], self._accepted[number])
            for number, known in enumerate(count_reference(self._view, self._wants, reference))
        )
