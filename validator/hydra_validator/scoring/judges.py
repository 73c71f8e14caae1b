"""Score a campaign in which people judge answers. `protocol.campaigns.agreement` explains what they are paid for.

Only a choice earns pay. No validator can tell whether a written answer is better, so paying for one would buy noise.
Only invited people are paid, or are witnesses for others: wallets are free, and one person's would all agree.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from hydra_node.datasets import judgments
from hydra_node.datasets.items import Item
from hydra_node.protocol.campaigns.agreement import JudgeRating, PairVote, rate_judges
from hydra_node.protocol.campaigns.prompts import Prompts
from hydra_node.protocol.campaigns.scores import Standing
from hydra_validator.scoring import rule
from hydra_validator.scoring.prompt_answers import AnsweredPrompts
from hydra_validator.scoring.results import EMPTY, CampaignScore, RevealedSubmission, SubmissionScore

NAME = "hydra-judges-1"
"""The name and version of this scoring rule, which reports state. Raise the version whenever scores change."""
NOT_INVITED, GUESSING = "not-invited", "like-guessing"
REASONS = (*rule.REASONS, NOT_INVITED, GUESSING)
_LOWEST = 1  # keeps an item in the dataset


class _Received(NamedTuple):
    score: SubmissionScore
    votes: dict[int, PairVote]  # by the item's index


class JudgmentScorer:
    """Takes the submissions of a campaign in which people judge the posted `prompts`, and scores them together."""

    def __init__(self, prompts: Prompts) -> None:
        self.view = prompts.view
        # Even on a host, pairs never change. A judge could otherwise invent some, or exchange a pair's answers.
        self._answered = AnsweredPrompts(replace(prompts, may_change=False))
        self._is_sealed = judgments.are_sealed(self.view.columns)
        self._salts: dict[float, str] = {}  # the first account that has used each
        self._received: list[_Received] = []

    def add(self, entry: RevealedSubmission) -> SubmissionScore:
        """Take the next submission, and return what can be said of it alone. Its pay depends on all others."""
        fault = entry.fault or ("" if entry.items else EMPTY)
        found: Sequence[Item] = () if fault else entry.items
        refusal = NOT_INVITED if entry.standing is Standing.STRANGER else ""
        known = [refusal or self._find_fault(entry.contributor, item) for item in found]
        reasons = self._answered.find_faults(entry.contributor, found, known, is_invited=not refusal)
        sound = {place: item for place, item in enumerate(found) if not reasons[place]}
        self._answered.add(entry.contributor, sound.values())
        buckets = tuple(0 if each else rule.ORDINARY for each in reasons)
        score = SubmissionScore(
            entry.submission_id,
            entry.contributor,
            buckets,
            tuple(reasons),
            fault,
            anomaly=(0,) * len(found),
            standing=entry.standing,
        )
        votes = {
            at: PairVote.of(entry.contributor, self.view.columns, self.view.cells(item)) for at, item in sound.items()
        }
        self._received.append(_Received(score, votes))
        return score

    def _find_fault(self, contributor: str, item: Item) -> str:
        if not self.view.is_well_formed(item):
            return rule.MALFORMED
        # The chain shows each submission's CID, which a copier could reveal as its own without reading the file.
        salt = self.view.cells(item)[judgments.SALT] if self._is_sealed else None
        is_copy = salt is not None and self._salts.setdefault(salt, contributor) != contributor
        return rule.EXACT_DUPLICATE if is_copy else ""

    def finish(self) -> CampaignScore:
        """Return the final scores of all submissions that were added."""
        ratings = rate_judges([vote for each in self._received for vote in each.votes.values()])
        # A judge who comes last knows which pairs nobody will check, so those earn no more than the checked ones.
        allowances = defaultdict(int, {judge: len(each.compared) for judge, each in ratings.items()})
        scores = []
        for score, votes in self._received:
            buckets, reasons, unchecked = list(score.buckets), list(score.reasons), []
            for place, vote in votes.items():
                rating = ratings[vote.judge]
                if rating.is_guessing:
                    buckets[place], reasons[place] = 0, GUESSING
                    continue
                if vote.pair not in rating.compared:
                    unchecked.append(place)
                    allowances[vote.judge] -= 1
                is_paid = vote.pair in rating.compared or allowances[vote.judge] >= 0
                buckets[place] = _bucket(rating) if is_paid else _LOWEST
            scores.append(replace(score, buckets=tuple(buckets), reasons=tuple(reasons), unchecked=tuple(unchecked)))
        return CampaignScore(tuple(scores), rule=NAME, reasons=REASONS)


def _bucket(rating: JudgeRating) -> int:
    return max(_LOWEST, round(rule.ORDINARY * rating.credit))
