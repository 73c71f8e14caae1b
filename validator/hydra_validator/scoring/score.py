"""A campaign's score: every item's bucket and every rejected item's reason, as deterministic integers."""

from __future__ import annotations

import hashlib
import itertools
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np

from hydra_node.datasets.items import Item
from hydra_node.errors import HydraError
from hydra_node.protocol.campaigns.coverage import Group, distinct
from hydra_node.protocol.campaigns.policy import MIN_REFERENCE, ItemSchema
from hydra_node.protocol.campaigns.wants import Want
from hydra_node.protocol.scoring_models.roles import Models
from hydra_validator.scoring.pieces import in_pieces
from hydra_validator.scoring.rows import Rows, find_faults
from hydra_validator.scoring.tally import Tally

if TYPE_CHECKING:
    from hydra_validator.scoring.encoders import Encoder
    from hydra_validator.scoring.scorer import Scorer

EMPTY = "empty"
MAX_REFERENCE = 100_000
NO_MODELS = Models()


class InvalidReferenceError(HydraError):
    """A reference set that nothing can be measured against."""


@dataclass(frozen=True, slots=True)
class Submission:
    """One revealed submission as its validator holds it. `fault` says why there is nothing to score."""

    submission_id: int
    contributor: str
    items: tuple[Item, ...]
    fault: str = ""


@dataclass(frozen=True, slots=True)
class SubmissionScore:
    """Per item, in the submission's order: bucket (0 when rejected) and reason ("" when accepted).

    `anomaly` and `novelty` cover the well-formed items. `matrix` is the SHA-256 of their features.
    `extra` is what items of wanted groups earn beyond their buckets, in the same unit.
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
    groups: tuple[Group, ...] = ()

    @property
    def score(self) -> int:
        return sum(submission.score for submission in self.submissions)


def seed_of(round_seed: bytes, job_id: int) -> int:
    """The campaign's seed: nobody knew it when the last payload was committed."""
    digest = hashlib.sha256(b"hydra-score" + round_seed + job_id.to_bytes(32, "big")).digest()
    return int.from_bytes(digest[:4], "big") >> 1


def score_campaign(
    reference: Sequence[Item],
    submissions: Sequence[Submission],
    schema: ItemSchema,
    *,
    seed: int,
    models: Models = NO_MODELS,
    wants: Sequence[Want] = (),
    max_items_each: int | None = None,
) -> CampaignScore:
    """Score a campaign. Bad submissions get reasons, not exceptions.

    Args:
        reference: The sponsor's reference set.
        submissions: In the order of their commits on chain.
        schema: The form of the items.
        seed: From 0 to 2^31 - 1; unknown to contributors when they commit.
        models: The pretrained models that the policy pins.
        wants: The groups that the sponsor asks for.
        max_items_each: The most accepted items per account.

    Raises:
        InvalidReferenceError: The reference is too small, too large or malformed.
    """
    # These take seconds to import, and a validator needs them only in its sandboxes.
    from hydra_validator.scoring.encoders import fit_encoder
    from hydra_validator.scoring.safety import mark_hateful
    from hydra_validator.scoring.scorer import Scorer

    check_reference(reference, schema)
    if not any(entry.items and not entry.fault for entry in submissions):
        return CampaignScore(tuple(_unscored(entry) for entry in submissions))
    # Sorting by hash makes any part of the reference a fair sample, and the sponsor's order irrelevant.
    known = sorted(distinct(reference), key=lambda item: hashlib.sha256(item.features).digest())
    encoder = fit_encoder(schema, replace(models, safety=None), known, seed)
    scorer = Scorer.fit(known, encoder, seed)

    faults = [find_faults(() if entry.fault else entry.items, schema) for entry in submissions]
    if models.safety:
        mark_hateful(models.safety, [entry.items for entry in submissions], faults)
    sound = [_without_faults(entry, each) for entry, each in zip(submissions, faults, strict=True)]

    scores, tally = [], Tally(schema, wants, max_items_each)
    for entry, each, rows in zip(submissions, faults, _encode(encoder, sound), strict=True):
        score = _score(scorer, entry, each, rows) if each else _unscored(entry)
        scores.append(tally.add(score, entry.items))
    return CampaignScore(tuple(scores), tally.groups(reference))


def check_reference(items: Sequence[Item], schema: ItemSchema) -> None:
    """Raise InvalidReferenceError unless items can be measured against these."""
    remedy = "use another reference set; for texts, put one in each row of a CSV or JSONL file"
    count = len(distinct(items))
    if count < MIN_REFERENCE or len(items) > MAX_REFERENCE:
        raise InvalidReferenceError(
            f"the reference set has {len(items)} items, {count} of them distinct",
            expected=f"{MIN_REFERENCE} to {MAX_REFERENCE}",
            remedy=remedy,
        )
    for place, fault in enumerate(find_faults(items, schema)):
        if fault:
            raise InvalidReferenceError(f"item {place} of the reference set is malformed ({fault})", remedy=remedy)


def _without_faults(entry: Submission, faults: Sequence[str]) -> list[Item]:
    return [entry.items[place] for place, fault in enumerate(faults) if not fault]


def _encode(encoder: Encoder, lots: Sequence[Sequence[Item]]) -> list[Rows | None]:
    """Encode all submissions at once, so that many small ones keep a cluster busy too."""
    if not any(lots):
        return [None] * len(lots)
    rows = in_pieces(encoder.encode, list(itertools.chain(*lots)))
    bounds = itertools.accumulate(map(len, lots), initial=0)
    return [rows.take(slice(start, end)) for start, end in itertools.pairwise(bounds)]


def _score(scorer: Scorer, entry: Submission, faults: Sequence[str], rows: Rows | None) -> SubmissionScore:
    reasons, buckets = np.array(faults, dtype=object), np.zeros(len(faults), dtype=np.int64)
    if not rows:
        return SubmissionScore(entry.submission_id, entry.contributor, tuple(buckets.tolist()), tuple(faults), "")
    verdicts = scorer.score(_without_faults(entry, faults), rows)
    sound = reasons == ""
    buckets[sound], reasons[sound] = verdicts.buckets, verdicts.reasons
    return SubmissionScore(
        entry.submission_id,
        entry.contributor,
        tuple(buckets.tolist()),
        tuple(reasons),
        "",
        tuple(verdicts.anomaly.tolist()),
        tuple(verdicts.novelty.tolist()),
        hashlib.sha256(rows.features.tobytes()).digest(),
    )


def _unscored(entry: Submission) -> SubmissionScore:
    return SubmissionScore(entry.submission_id, entry.contributor, (), (), entry.fault or EMPTY)
