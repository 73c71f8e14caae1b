"""The report behind a scoring root: a dag-cbor document from which anybody can recompute root and total.

Voters must agree on its CID, so it holds nothing that depends on the validator or the vote.

Amounts are decimal strings, since dag-cbor integers end at 64 bits. `buckets` and `reasons` have one byte an item;
a reason is its place in the document's `reasons`, whose first is "" for an accepted item.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from typing import Any

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from hydra_node.chain.amounts import BASE_UNITS
from hydra_node.chain.rewards.tree import Reward, RewardTree
from hydra_node.datasets import merkle
from hydra_node.errors import HydraError
from hydra_node.ipfs.ipld import dag
from hydra_node.protocol.campaigns.coverage import Group
from hydra_node.protocol.campaigns.wants import MAX_EXTRA_PERCENT, MAX_GROUPS
from hydra_validator.rewards import split
from hydra_validator.scoring.rule import BUCKETS, NAME, REASONS
from hydra_validator.scoring.score import CampaignScore, SubmissionScore

Document = dict[str, Any]


class InvalidReportError(HydraError):
    """A report that is malformed, or does not lead to the root and total it is shown for."""


@dataclass(frozen=True, slots=True)
class Round:
    """What a report is about: the scoring round on chain, and the money it may give out (wei)."""

    chain_id: int
    job_id: int
    round_id: int
    budget: int
    seed: bytes  # hash of the block in which the round was opened
    reference: str  # CID of the campaign's reference set
    price: int | None = None  # wei that an item of the best score earns at most, before extra pay


@dataclass(frozen=True, slots=True)
class Payload:
    """What a submission revealed on chain."""

    items_root: bytes
    cid: str


@dataclass(frozen=True, slots=True)
class Appeal:
    """The wei paid to each account after a jury has reimbursed `challenger`."""

    challenger: str
    paid: Mapping[str, int]


class Entry(BaseModel):
    """One submission: its buckets and reasons have a byte an item. `extra` is its score for wanted groups."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    id: int = Field(ge=0, lt=2**64)
    contributor: str = Field(pattern="^0x[0-9a-f]{40}$")
    items_root: bytes = Field(min_length=32, max_length=32)
    matrix: bytes = Field(min_length=32, max_length=32)
    cid: str = Field(max_length=128)
    fault: str = Field(max_length=200)
    buckets: bytes = Field(max_length=100_000)
    reasons: bytes = Field(max_length=100_000)
    extra: int = Field(ge=0)
    amount: str = Field(pattern="^(0|[1-9][0-9]{0,38})$")

    @property
    def score(self) -> int:
        return sum(self.buckets) + self.extra


class _Leaf(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid")

    account: str = Field(pattern="^0x[0-9a-f]{40}$")
    cumulative: str = Field(pattern="^[1-9][0-9]{0,38}$")
    evidence: bytes = Field(min_length=32, max_length=32)


class Report(BaseModel):
    """The document, checked for its form."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    version: int = Field(ge=1, le=1)
    kind: str = Field(pattern="^quality$")
    chain: int
    job: int = Field(ge=0, lt=2**64)
    round: int
    budget: str = Field(pattern="^(0|[1-9][0-9]{0,38})$")
    price: str = Field(pattern="^([1-9][0-9]{0,38})?$")
    rule: str = Field(max_length=64)
    challenger: str = Field(pattern="^(0x[0-9a-f]{40})?$")
    seed: bytes = Field(min_length=32, max_length=32)
    reference: str = Field(max_length=128)
    # Without `fail_fast`, the errors of a hostile sequence take thousands of times its size in memory.
    reasons: tuple[str, ...] = Field(fail_fast=True)
    submissions: tuple[Entry, ...] = Field(max_length=4096, fail_fast=True)
    groups: tuple[Group, ...] = Field(max_length=MAX_GROUPS, fail_fast=True)
    leaves: tuple[_Leaf, ...] = Field(max_length=4097, fail_fast=True)
    total: str = Field(pattern="^(0|[1-9][0-9]{0,38})$")


def amounts(about: Round, score: CampaignScore) -> list[int]:
    """Return the wei that each submission earns."""
    return _amounts(about.budget, about.price, [entry.score for entry in score.submissions])


def earnings(about: Round, score: CampaignScore) -> dict[str, int]:
    """Return the wei that each contributor earns, by lowercase address."""
    earned: Counter[str] = Counter()
    for entry, amount in zip(score.submissions, amounts(about, score), strict=True):
        earned[entry.contributor.lower()] += amount
    return dict(earned)


def build(
    about: Round, payloads: Mapping[int, Payload], score: CampaignScore, appeal: Appeal | None = None
) -> tuple[Document, RewardTree]:
    """Return the report of `score` and its reward tree. `payloads` holds every submission, by ID."""
    entries = [
        _entry(entry, payloads[entry.submission_id], amount)
        for entry, amount in zip(score.submissions, amounts(about, score), strict=True)
    ]
    tree = RewardTree(about.job_id, _rewards(entries, appeal))
    document: Document = {
        "version": 1,
        "kind": "quality",
        "chain": about.chain_id,
        "job": about.job_id,
        "round": about.round_id,
        "budget": str(about.budget),
        "price": "" if about.price is None else str(about.price),
        "rule": NAME,
        "challenger": appeal.challenger if appeal else "",
        "seed": about.seed,
        "reference": about.reference,
        "reasons": list(REASONS),
        "submissions": [entry.model_dump() for entry in entries],
        "groups": [list(group) for group in score.groups],
        "leaves": tree.leaves(),
        "total": str(tree.total),
    }
    return document, tree


def verify(document: object, root: bytes, total: int) -> Report:
    """Recompute amounts, evidence, root and total from the buckets; the report, if all agree.

    Raises InvalidReportError, naming the first thing that differs. Whether buckets and extras are right only a new
    scoring can tell.
    """
    report = read(document)
    for entry in report.submissions:
        _check_entry(entry, len(report.reasons))
    price = int(report.price) if report.price else None
    earned = _amounts(int(report.budget), price, [entry.score for entry in report.submissions])
    for entry, amount in zip(report.submissions, earned, strict=True):
        if int(entry.amount) != amount:
            raise InvalidReportError(
                f"submission {entry.id} is given {BASE_UNITS.format(int(entry.amount), 'exact')}",
                expected=f"{BASE_UNITS.format(amount, 'exact')} by its score",
            )
    paid = {leaf.account: int(leaf.cumulative) for leaf in report.leaves}
    tree = RewardTree(
        report.job, _rewards(report.submissions, Appeal(report.challenger, paid) if report.challenger else None)
    )
    shown = [(leaf.account, int(leaf.cumulative), leaf.evidence) for leaf in report.leaves]
    if shown != [(r.account, r.cumulative, r.evidence) for r in tree.rewards]:
        raise InvalidReportError("the report's leaves do not follow from its submissions")
    if tree.root != root:
        raise InvalidReportError(f"the report leads to the root {tree.root.hex()}", expected=root.hex())
    if tree.total != total or int(report.total) != total:
        raise InvalidReportError(
            f"the report's amounts sum to {BASE_UNITS.format(tree.total, 'exact')}",
            expected=BASE_UNITS.format(total, "exact"),
        )
    return report


def read(document: object) -> Report:
    """Check a document's form. Raises InvalidReportError."""
    try:
        return Report.model_validate(document)
    except ValidationError as error:
        first = error.errors(include_url=False, include_input=False)[0]
        where = ".".join(str(part) for part in first["loc"]) or "its start"
        raise InvalidReportError(f"the scoring report is malformed at {where}: {first['msg']}") from None


def _amounts(budget: int, price: int | None, scores: Sequence[int]) -> list[int]:
    """Each submission's share of the budget by its score, and no more than its items cost at `price`."""
    shares = split(budget, scores)
    if price is None:
        return shares
    return [min(share, price * score // BUCKETS) for share, score in zip(shares, scores, strict=True)]


def _entry(entry: SubmissionScore, payload: Payload, amount: int) -> Entry:
    return Entry(
        id=entry.submission_id,
        contributor=entry.contributor.lower(),
        items_root=payload.items_root,
        matrix=entry.matrix,
        cid=payload.cid if payload.cid.encode(errors="replace").isalnum() else "",  # escapes could exceed the limit
        fault=entry.fault,
        buckets=bytes(entry.buckets),
        reasons=bytes(REASONS.index(reason) for reason in entry.reasons),
        extra=entry.extra,
        amount=str(amount),
    )


def _check_entry(entry: Entry, reasons: int) -> None:
    if len(entry.buckets) != len(entry.reasons):
        raise InvalidReportError(
            f"submission {entry.id} has {len(entry.buckets)} buckets and {len(entry.reasons)} reasons"
        )
    if 100 * entry.extra > MAX_EXTRA_PERCENT * sum(entry.buckets):
        raise InvalidReportError(
            f"submission {entry.id} has an extra score of {entry.extra}",
            expected=f"at most {MAX_EXTRA_PERCENT}% of its buckets",
        )
    for bucket, reason in zip(entry.buckets, entry.reasons, strict=True):
        if bucket > BUCKETS or reason >= reasons or (bucket > 0) == (reason > 0):
            raise InvalidReportError(f"submission {entry.id} has an item with bucket {bucket} and reason {reason}")


def _rewards(entries: Iterable[Entry], appeal: Appeal | None) -> list[Reward]:
    by_account = groupby(sorted(entries, key=lambda e: (e.contributor, e.id)), key=lambda e: e.contributor)
    rewards = {account: _reward(account, tuple(mine)) for account, mine in by_account}
    if appeal is None:
        return list(rewards.values())
    rewards.setdefault(appeal.challenger, Reward(appeal.challenger, 0, bytes(32)))
    return [replace(reward, cumulative=appeal.paid.get(account, 0)) for account, reward in rewards.items()]


def _reward(account: str, entries: Sequence[Entry]) -> Reward:
    amount = sum(int(entry.amount) for entry in entries)
    evidence = merkle.root([dag.encode([e.id, e.items_root, e.matrix, e.score, e.amount]) for e in entries])
    return Reward(account, amount, evidence)
