"""A campaign's score: every item's bucket and every rejected item's reason, as deterministic integers."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import compress
from types import MappingProxyType
from typing import NamedTuple, Self

import numpy as np
from numpy.typing import NDArray

from hydra_node.campaigns.policy import ItemSchema
from hydra_node.datasets.items import Item
from hydra_node.errors import HydraError
from hydra_validator.scoring import encoders
from hydra_validator.scoring.crops import Crops, can_be_cut
from hydra_validator.scoring.derived import DERIVED, NEIGHBOURS, TOO_FEW, Derived
from hydra_validator.scoring.duplicates import EXACT_DUPLICATE, NEAR_DUPLICATE, Duplicates
from hydra_validator.scoring.encoders import Encoder, Features
from hydra_validator.scoring.groups import Groups
from hydra_validator.scoring.labels import LABEL_MISMATCH, Labels
from hydra_validator.scoring.novelty import Novelty
from hydra_validator.scoring.pieces import in_pieces
from hydra_validator.scoring.rows import Integers, Mask, Rows, decode, encode
from hydra_validator.scoring.rule import RULE, Rule
from hydra_validator.scoring.safety import OFFENSIVE, Safety
from hydra_validator.scoring.validity import OUT_OF_DISTRIBUTION, Validity
from hydra_validator.scoring.wording import Wording

EMPTY = "empty"
POOR_SUBMISSION = "poor-submission"
OVER_LIMIT = "over-the-limit"
MAX_REFERENCE = 100_000


class InvalidReferenceError(HydraError):
    """A reference set that nothing can be measured against."""


@dataclass(frozen=True, slots=True)
class Submission:
    """One revealed submission as its validator holds it. `fault` says why there is nothing to score."""

    submission_id: int
    contributor: str
    items: tuple[Item, ...]
    fault: str = ""


class Texts(NamedTuple):
    """The items of a campaign for texts, to be read; what is no text has odd letters in it, or none."""

    reference: tuple[str, ...]
    given: tuple[str, ...]

    @classmethod
    def of(cls, reference: Sequence[Item], submissions: Sequence[Submission]) -> Self:
        given = [item for entry in submissions if not entry.fault for item in entry.items]
        return cls(*(tuple(encoders.decode_text(i.features) for i in all_) for all_ in (reference, given)))


@dataclass(frozen=True, slots=True)
class Measures:
    """What the signals measured, item by item."""

    strangeness: tuple[int, ...] = ()  # thousandths of the reference's own spread; higher is stranger
    doubt: tuple[int, ...] = ()  # distance to the own class over that to the nearest other, in thousandths


@dataclass(frozen=True, slots=True)
class SubmissionScore:
    """Per item, in the submission's order: bucket (0 when rejected) and reason ("" when accepted)."""

    submission_id: int
    contributor: str
    buckets: tuple[int, ...]
    reasons: tuple[str, ...]
    fault: str
    measures: Measures = Measures()
    matrix: bytes = bytes(32)  # SHA-256 of its rows of features, int8: all that follows from them is exact

    @property
    def accepted(self) -> tuple[bool, ...]:
        return tuple(not reason for reason in self.reasons)

    @property
    def score(self) -> int:
        return sum(self.buckets)


class Group(NamedTuple):
    """How many items of one class the reference has, were submitted, and were accepted."""

    label: int
    reference: int
    submitted: int
    accepted: int


@dataclass(frozen=True, slots=True)
class CampaignScore:
    """The scores of all submissions, in chain order, and what they mean for each class."""

    submissions: tuple[SubmissionScore, ...]
    groups: tuple[Group, ...] = ()

    @property
    def score(self) -> int:
        return sum(submission.score for submission in self.submissions)


def seed_of(block_hash: bytes, job_id: int) -> int:
    """The campaign's seed: nobody knew it when the last payload was committed."""
    digest = hashlib.sha256(b"hydra-score" + block_hash + job_id.to_bytes(32, "big")).digest()
    return int.from_bytes(digest[:4], "big") >> 1


def score_campaign(
    reference: Sequence[Item],
    submissions: Sequence[Submission],
    schema: ItemSchema,
    *,
    seed: int,
    civil: bool = False,
    weights: Mapping[int, int] = MappingProxyType({}),
    max_items_each: int | None = None,
    rule: Rule = RULE,
) -> CampaignScore:
    """Score `submissions`, given in chain order of their commits (block, transaction index).

    `seed` (0 <= seed < 2^31) fixes the isolation forests; `civil`, `weights` and `max_items_each` are the policy's. Bad
    submissions get reasons; only a reference that cannot be used raises InvalidReferenceError.
    """
    known, encoder = read_reference(reference, schema)
    decoded = [decode(() if entry.fault else entry.items, schema) for entry in submissions]
    if not any(part.hashes for part in decoded):
        return CampaignScore(tuple(_nothing(entry) for entry in submissions))
    rows = encode(decoded, encoder)
    owner = np.repeat(np.arange(len(decoded)), [len(part.hashes) for part in decoded])
    reasons = np.array([fault for part in decoded for fault in part.faults], dtype=object)
    texts = Texts.of(reference, submissions) if schema.modality == "text" else None
    if civil and texts is not None:
        _refuse_offensive(reasons, texts.given)
    buckets, strangeness, doubt = _judge(known, rows, owner, reasons, texts, schema=schema, seed=seed, rule=rule)
    if weights:
        worth = np.array([weights.get(label, 100) for label in range(schema.classes)])[np.maximum(rows.labels, 0)]
        buckets = np.where(buckets > 0, np.maximum(1, buckets * worth // 100), 0)
    if max_items_each is not None:
        over = _over(buckets > 0, [entry.contributor.lower() for entry in submissions], owner, max_items_each)
        reasons[over], buckets[over] = OVER_LIMIT, 0
    return CampaignScore(
        tuple(
            _nothing(entry)
            if not decoded[i].hashes
            else SubmissionScore(
                entry.submission_id,
                entry.contributor,
                tuple(buckets[owner == i].tolist()),
                tuple(reasons[owner == i].tolist()),
                "",
                Measures(tuple(strangeness[owner == i].tolist()), tuple(doubt[owner == i].tolist())),
                matrix_digest(rows.features[owner == i]),
            )
            for i, entry in enumerate(submissions)
        ),
        _groups(known.labels, rows.labels, buckets > 0, schema.classes),
    )


def _over(accepted: Mask, contributors: Sequence[str], owner: Integers, most: int) -> Mask:
    """The accepted items of each contributor beyond its first `most`, in chain order."""
    over = np.zeros(len(accepted), dtype=np.bool_)
    of_account = np.unique(contributors, return_inverse=True)[1][owner]
    for account in np.unique(of_account):
        over[np.flatnonzero(accepted & (of_account == account))[most:]] = True
    return over


def matrix_digest(features: Features) -> bytes:
    """Names the rows (n, d) that a submission became."""
    return hashlib.sha256(features.tobytes()).digest()


def _refuse_offensive(reasons: NDArray[np.object_], texts: Sequence[str]) -> None:
    """Give a reason to every well-formed text that the safety head objects to."""
    sound = np.flatnonzero(reasons == "")
    if len(sound):
        reasons[sound[Safety.load().objects([texts[place] for place in sound.tolist()])]] = OFFENSIVE


def _groups(known: Integers, given: Integers, accepted: Mask, classes: int) -> tuple[Group, ...]:
    columns = [np.bincount(labels[labels >= 0], minlength=classes) for labels in (known, given, given[accepted])]
    counts = np.stack(columns, axis=1)
    return tuple(Group(label, *counts[label].tolist()) for label in np.flatnonzero(counts.any(axis=1)).tolist())


def _judge(
    known: Rows,
    rows: Rows,
    owner: Integers,
    reasons: NDArray[np.object_],
    texts: Texts | None,
    *,
    schema: ItemSchema,
    seed: int,
    rule: Rule,
) -> tuple[Integers, Integers, Integers]:
    """Run the signals in order, fill `reasons`, return buckets, strangeness and doubt.

    Duplicates are sought among items whose labels hold, so that a mislabelled early copy takes nothing from the honest
    item that follows it.
    """
    standing = reasons == ""
    validity = Validity.fit(known, seed, rule)
    strangeness, near = in_pieces(validity.measure, rows)
    standing = _reject(reasons, standing, validity.outside(strangeness, near), OUT_OF_DISTRIBUTION)
    doubt = in_pieces(Labels(known, rule).doubt, rows)
    standing = _reject(reasons, standing, doubt > rule.doubt, LABEL_MISMATCH)
    copied, exact = Duplicates.fit(known, rule).rejects(rows.take(standing))
    exact, copied = _spread(exact, standing), _spread(copied, standing)
    standing = _reject(reasons, standing, exact, EXACT_DUPLICATE)
    standing = _reject(reasons, standing, copied, NEAR_DUPLICATE)
    if can_be_cut(schema):
        cut = Crops.fit(known, schema.shape, rule).rejects(rows.take(standing))
        standing = _reject(reasons, standing, _spread(cut, standing), NEAR_DUPLICATE)
    if texts is not None:
        written = Wording.fit(texts.reference, rule).rejects(list(compress(texts.given, standing)))
        standing = _reject(reasons, standing, _spread(written, standing), NEAR_DUPLICATE)
    derived, few = Derived.fit(known, rule).rejects(rows, owner, standing)
    standing = _reject(reasons, standing, derived, DERIVED)
    standing = _reject(reasons, standing, _poor(owner, standing, rule), POOR_SUBMISSION)
    standing = _reject(reasons, standing, few, TOO_FEW)
    novelty = in_pieces(Novelty.fit(known, rule).measure, rows)
    worth = Groups.fit(known, schema.classes, rule).worth(novelty, rows.labels, rule)
    return np.where(standing, np.maximum(1, worth), 0), strangeness, doubt


def _poor(owner: Integers, standing: Mask, rule: Rule) -> Mask:
    """The items of submissions that are all but worthless: what passes among noise passes by chance."""
    items, good = np.bincount(owner), np.bincount(owner, weights=standing).astype(np.int64)
    poor: Mask = (good * rule.least_accepted[1] < items * rule.least_accepted[0])[owner]
    return poor


def _reject(reasons: NDArray[np.object_], standing: Mask, rejected: Mask, reason: str) -> Mask:
    reasons[standing & rejected] = reason
    return standing & ~rejected


def _spread(found: Mask, standing: Mask) -> Mask:
    """What was found among the standing rows, as a mask over all rows."""
    spread = np.zeros(len(standing), dtype=np.bool_)
    spread[standing] = found
    return spread


def read_reference(items: Sequence[Item], schema: ItemSchema) -> tuple[Rows, Encoder]:
    """The sponsor's reference set as rows, and the encoder that made them. Raises InvalidReferenceError."""
    need = NEIGHBOURS + 2
    if not need <= len(items) <= MAX_REFERENCE:
        raise InvalidReferenceError(
            f"the reference set has {len(items)} items",
            expected=f"{need} to {MAX_REFERENCE}",
            remedy="the sponsor must open the campaign with another reference set",
        )
    decoded = decode(items, schema)
    for place, fault in enumerate(decoded.faults):
        if fault:
            raise InvalidReferenceError(
                f"item {place} of the reference set is malformed ({fault})",
                remedy="the sponsor must open the campaign with another reference set",
            )
    encoder = encoders.fit(schema, decoded.values)
    return encode([decoded], encoder), encoder


def _nothing(entry: Submission) -> SubmissionScore:
    return SubmissionScore(entry.submission_id, entry.contributor, (), (), entry.fault or EMPTY)
