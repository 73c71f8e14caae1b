"""Build and verify a campaign's *scoring report*, the DAG-CBOR document with every item's score and everybody's pay.

From the report, anybody can recompute the Merkle root and the total of the rewards that are on chain. Voters must agree
on its CID, so it holds nothing that depends on the validator or the vote.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from typing import Annotated, Any, Literal

from msgspec import Meta

from hydra_node.chain.rewards import Reward, RewardTree
from hydra_node.datasets import merkle
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.ipld import dag
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.protocol.campaigns.scores import (
    MAX_SUBMISSIONS,
    UNCHECKED,
    Account,
    InvalidScoresError,
    ScoredSubmission,
    Scores,
    WeiText,
)
from hydra_node.protocol.campaigns.wanted_groups import MAX_EXTRA_PERCENT
from hydra_node.system.schema import Document
from hydra_validator.scoring.pay import Claim, InvitedPlace, Purchase, divide_budget
from hydra_validator.scoring.results import CampaignScore, SubmissionScore
from hydra_validator.scoring.rule import BUCKETS, ORDINARY, OVER_BUDGET

Digest = Annotated[bytes, Meta(min_length=32, max_length=32)]


@dataclass(frozen=True, slots=True)
class ReportHeader:
    """The facts from the chain that a campaign's scoring report states in addition to the scores.

    Attributes:
        chain_id: The ID of the chain.
        job_id: The ID of the campaign.
        round_id: The number of the round in which validators vote on the report.
        budget: The wei that the report may give out.
        seed: The randomness beacon's first value after the round was opened.
        reference: The CID of the sponsor's reference set, or "" if there is none.
        price: The wei that an ordinary item earns.
    """

    chain_id: int
    job_id: int
    round_id: int
    budget: int
    seed: bytes
    reference: str
    price: int


@dataclass(frozen=True, slots=True)
class PayloadRef:
    """What a scoring report needs to know about a submission from the chain.

    Attributes:
        items_root: The Merkle root of the submission's items.
        cid: The CID of the file with the items.
        invitation: The invitation that the submission uses, or None if the contributor has none.
    """

    items_root: bytes
    cid: str
    invitation: InvitedPlace | None = None


@dataclass(frozen=True, slots=True)
class Appeal:
    """The rewards of a campaign after a successful appeal, whose cost is paid back from the rewards that it has raised.

    Attributes:
        challenger: The account that appealed.
        paid: The wei that each account gets, including the challenger.
    """

    challenger: str
    paid: Mapping[str, int]


class _Entry(ScoredSubmission, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One submission. `matrix` is the digest of its features, and `extra` is its score for wanted groups."""

    items_root: Digest
    matrix: Digest
    cid: Annotated[str, Meta(max_length=128)]
    extra: Annotated[int, Meta(ge=0)]
    invitation: tuple[Account, Annotated[int, Meta(ge=1)]] | None


class _Leaf(Document, frozen=True, kw_only=True):
    account: Account
    cumulative: WeiText
    evidence: Digest


class ScoringReport(Scores, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The full document that backs the vote on a campaign's pay: each item's score, and each account's reward.

    It extends `Scores`, which contributors and sponsors read, by what `verify` needs to recompute the rewards. `leaves`
    are those of the Merkle tree of rewards. `challenger` is the account that was reimbursed for an appeal, or "".
    """

    version: Literal[1]
    kind: Literal["quality"]
    chain: int
    job: Annotated[int, Meta(ge=0)]
    round: int
    budget: WeiText
    price: WeiText
    challenger: Annotated[str, Meta(pattern=r"^(0x[0-9a-f]{40})?\Z")]
    seed: Digest
    reference: Annotated[str, Meta(max_length=128)]
    submissions: Annotated[tuple[_Entry, ...], Meta(max_length=MAX_SUBMISSIONS)]
    leaves: Annotated[tuple[_Leaf, ...], Meta(max_length=MAX_SUBMISSIONS + 1)]
    total: WeiText

    def _validate(self) -> None:
        if self.job >= 2**64:  # `Meta` cannot express a bound this large
            raise ValueError("job: expected at most 64 bits")
        if self.price == "0":
            raise ValueError("price: expected at least 1")


def purchases(about: ReportHeader, payloads: Mapping[int, PayloadRef], score: CampaignScore) -> list[Purchase]:
    """Divide a campaign's budget, and return for each submission what it earns and which accepted items go unpaid.

    Args:
        about: The campaign's budget and its price for an item.
        payloads: What is on chain about every submission, by ID.
        score: The scores of the submissions, whose order the result follows.
    """
    claims = [
        Claim(entry.buckets, entry.extra, entry.unchecked, payloads[entry.submission_id].invitation)
        for entry in score.submissions
    ]
    return divide_budget(about.budget, about.price, claims)


def build(
    about: ReportHeader, payloads: Mapping[int, PayloadRef], score: CampaignScore, appeal: Appeal | None = None
) -> tuple[dict[str, Any], RewardTree]:
    """Return a campaign's scoring report, ready for `save`, and the Merkle tree of the rewards whose root goes on
    chain.

    Args:
        about: The campaign, its budget and its price.
        payloads: What is on chain about every submission, by ID.
        score: The scores of the submissions.
        appeal: The rewards after a challenger was reimbursed, if a jury has done that.
    """
    entries = [
        _entry(entry, payloads[entry.submission_id], purchase, score.reasons)
        for entry, purchase in zip(score.submissions, purchases(about, payloads, score), strict=True)
    ]
    tree = RewardTree(about.job_id, _rewards(entries, appeal))
    document = {
        "version": 1,
        "kind": "quality",
        "chain": about.chain_id,
        "job": about.job_id,
        "round": about.round_id,
        "budget": str(about.budget),
        "price": str(about.price),
        "rule": score.rule,
        "challenger": appeal.challenger if appeal else "",
        "seed": about.seed,
        "reference": about.reference,
        "reasons": list(score.reasons),
        "submissions": [entry.to_dict() for entry in entries],
        "groups": [list(group) for group in score.groups],
        "leaves": tree.leaves(),
        "total": str(tree.total),
    }
    return document, tree


def save(ipfs: Blocks, document: Mapping[str, Any]) -> Cid:
    """Store a scoring report in IPFS without pinning it, and return its CID. This blocks.

    The leaves of the reward tree stay in the root block, which validators keep forever. A claim reads nothing else.
    """
    return ipfs.put_large_node(document, keep=["leaves"], pin=False)


def verify(document: object, root: bytes, total: int) -> ScoringReport:
    """Check that the reward `root` and the `total` in wei on chain follow from a scoring report, and return the report.

    This takes the scores in the report on trust. Only scoring the submissions again can check those.

    Raises:
        InvalidScoresError: The report is malformed, or its amounts do not follow from its scores.
    """
    report = ScoringReport.read(document)
    claims = []
    for entry in report.submissions:
        _check_entry(entry, len(report.reasons))
        place = InvitedPlace(*entry.invitation) if entry.invitation else None
        claims.append(Claim(entry.buckets, entry.extra, entry.unchecked, place))
    earned = divide_budget(int(report.budget), int(report.price), claims)
    for entry, (amount, unpaid) in zip(report.submissions, earned, strict=True):
        if entry.amount != amount:
            raise InvalidScoresError(f"submission {entry.id} is given {entry.amount} base units", expected=str(amount))
        if unpaid:
            raise InvalidScoresError(f"submission {entry.id} has accepted items that are not paid")
    paid = {leaf.account: int(leaf.cumulative) for leaf in report.leaves}
    appeal = Appeal(report.challenger, paid) if report.challenger else None
    tree = RewardTree(report.job, _rewards(report.submissions, appeal))
    if [leaf.to_dict() for leaf in report.leaves] != tree.leaves():
        raise InvalidScoresError("the report's leaves do not follow from its submissions")
    if tree.root != root:
        raise InvalidScoresError(f"the report leads to the root {tree.root.hex()}", expected=root.hex())
    if tree.total != total or int(report.total) != total:
        raise InvalidScoresError(f"the report's amounts sum to {tree.total} base units", expected=str(total))
    return report


def _entry(entry: SubmissionScore, payload: PayloadRef, purchase: Purchase, known: Sequence[str]) -> _Entry:
    reasons = bytearray(known.index(reason) for reason in entry.reasons)
    for place in entry.unchecked:
        reasons[place] = UNCHECKED
    # The dataset follows from the buckets, so it has no item that the sponsor did not buy.
    buckets = bytearray(entry.buckets)
    for place in purchase.unpaid:
        buckets[place] = 0
        reasons[place] = known.index(OVER_BUDGET)
    fields = {
        "id": entry.submission_id,
        "contributor": entry.contributor.lower(),
        "items_root": payload.items_root,
        "matrix": entry.matrix,
        "cid": payload.cid if payload.cid.encode(errors="replace").isalnum() else "",  # escapes could be too long
        "fault": entry.fault,
        "buckets": bytes(buckets),
        "reasons": bytes(reasons),
        "standing": entry.standing,
        "extra": entry.extra,
        "invitation": payload.invitation,
        "amount": str(purchase.amount),
    }
    return _Entry.from_dict(fields)


def _check_entry(entry: _Entry, reasons: int) -> None:
    if len(entry.buckets) != len(entry.reasons):
        raise InvalidScoresError(f"submission {entry.id} does not have one reason for each bucket")
    if 100 * entry.extra > MAX_EXTRA_PERCENT * sum(entry.buckets):
        raise InvalidScoresError(f"submission {entry.id} has an extra score above {MAX_EXTRA_PERCENT}% of its buckets")
    if entry.invitation is None and (entry.extra or max(entry.buckets, default=0) > ORDINARY):
        raise InvalidScoresError(f"submission {entry.id} has a bonus, but was not invited")
    for bucket, reason in zip(entry.buckets, entry.reasons, strict=True):
        # An item has a score exactly if it has no reason for rejection.
        if bucket > BUCKETS or reason >= reasons or (bucket > 0) == (reason > UNCHECKED):
            raise InvalidScoresError(f"submission {entry.id} has an item with bucket {bucket} and reason {reason}")


def _rewards(entries: Iterable[_Entry], appeal: Appeal | None) -> list[Reward]:
    by_account = groupby(sorted(entries, key=lambda e: (e.contributor, e.id)), key=lambda e: e.contributor)
    rewards = {account: _reward(account, tuple(mine)) for account, mine in by_account}
    if appeal is None:
        return list(rewards.values())
    rewards.setdefault(appeal.challenger, Reward(appeal.challenger, 0, bytes(32)))
    return [replace(reward, cumulative=appeal.paid.get(account, 0)) for account, reward in rewards.items()]


def _reward(account: str, entries: Sequence[_Entry]) -> Reward:
    amount = sum(entry.amount for entry in entries)
    leaves = [dag.encode([e.id, e.items_root, e.matrix, sum(e.buckets) + e.extra, str(e.amount)]) for e in entries]
    return Reward(account, amount, merkle.root(leaves))
