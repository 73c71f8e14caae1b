"""What a scorer takes and returns: a campaign's submissions, and the verdicts on them."""

from dataclasses import dataclass

from hydra_node.datasets.items import Item
from hydra_node.protocol.campaigns.coverage import GroupCounts
from hydra_node.protocol.campaigns.scores import Standing
from hydra_validator.scoring.rule import NAME, REASONS

EMPTY = "empty"
"""The fault of a submission that has no items."""


@dataclass(frozen=True, slots=True)
class RevealedSubmission:
    """One contributor's submission to a campaign, with its decoded items, as the scorer takes it.

    Attributes:
        submission_id: The submission's ID on chain.
        contributor: The contributor's address.
        items: The items, of which some may be malformed.
        fault: Why there is nothing to score, such as "payload-unavailable", or "".
        standing: Whether the sponsor has invited the contributor.
    """

    submission_id: int
    contributor: str
    items: tuple[Item, ...]
    fault: str = ""
    standing: Standing = Standing.STRANGER


@dataclass(frozen=True, slots=True)
class SubmissionScore:
    """The scorer's verdict on one submission. Values for items are in the order of the submission.

    Attributes:
        submission_id: The submission's ID on chain.
        contributor: The contributor's address.
        buckets: The score of each item, or 0 if it is rejected. A score of 32 earns the campaign's price.
        reasons: Why each item is rejected, or "" if it is accepted.
        fault: Why the submission could not be scored at all, or "".
        anomaly: How unlike the reference set each item is, or 0 if the item was not examined.
        novelty: How far each examined item is from being a copy. Below 1, it is suspicious.
        matrix: The SHA-256 of the examined items' features.
        extra: The further score for items in groups that the sponsor has asked for.
        standing: Whether the sponsor has invited the contributor.
        unchecked: The indices of the accepted items that the scorer could not judge.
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
        """Whether each item of the submission is accepted."""
        return tuple(not reason for reason in self.reasons)

    @property
    def score(self) -> int:
        """The submission's total score: the sum over its items, plus the bonus for groups that the sponsor has asked
        for.
        """
        return sum(self.buckets) + self.extra


@dataclass(frozen=True, slots=True)
class CampaignScore:
    """The result of scoring a whole campaign.

    Attributes:
        submissions: The verdict on each submission, in the order of their commitments on chain.
        groups: For each class and each group that the sponsor has asked for, the numbers of reference, submitted and
            accepted items.
        rule: The name of the scoring rule.
        reasons: Every verdict on an item that the rule knows.
    """

    submissions: tuple[SubmissionScore, ...]
    groups: tuple[GroupCounts, ...] = ()
    rule: str = NAME
    reasons: tuple[str, ...] = REASONS

    @property
    def score(self) -> int:
        """The sum of the scores of all submissions."""
        return sum(submission.score for submission in self.submissions)
