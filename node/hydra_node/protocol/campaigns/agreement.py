"""Measure how far each judge of answers agrees with the others, beyond what a guess would. Start at `rate_judges`.

Nobody knows which of two answers is better, so a judge can only be compared with other judges. Counting equal votes
would pay for laziness: the longer answer wins two times in three, and those who always take it agree with each other
perfectly. So only the part of a vote that no such guess predicts is compared:

1. A vote is 1 for the first answer, -1 for the second and 0 for a tie. The *opinion* on a pair is the weighted mean of
   the other judges' votes, less the opinion that is usual for answers of those lengths.
2. A judge's pairs are divided by which answer is longer, and each part's mean is subtracted from its votes. A judge who
   always takes the first, the longer or the shorter answer, or always calls a tie, is left with zeros.
3. The judge's *effort* is the slope of the remaining votes against the opinions. It is 0 for any vote that ignores the
   content, and grows in proportion to the share of pairs that were really read.
4. The judge's *credit* is that effort relative to the usual judge's, unless luck could explain it.
5. These steps are repeated with weights that follow from the efforts, so that guessers do not dilute the opinions.

This is the correlated agreement of Shnayder et al. (2016), conditioned on length. Validators must agree to the bit, so
it uses integers, single IEEE operations and `math.fsum`, which is exact whatever the order.
"""

import math
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple, Self

from hydra_node.datasets import judgments
from hydra_node.datasets.columns import Column

JUDGES_PER_PAIR = 3
"""How many people a campaign asks about each pair of answers, unless its sponsor pays for more."""
ADVISED_JUDGMENTS = 20
"""With so many judgments of pairs that others judge too, an attentive judge is nearly always paid in full."""
MIN_COMPARED = 10
"""With fewer judgments that can be compared, a judge who earns nothing may just have been unlucky."""
FULL_EFFORT = 2 / 3
"""The share of the usual judge's effort that earns the full price.

Somebody who holds the opposite view on a tenth of the pairs has four fifths of that effort, and needs room for chance.
"""
_NO_EFFORT = 0.15  # of the usual one; chance gives some guessers this much
_LEAST_USUAL_EFFORT = 0.4  # or a campaign in which nobody reads would pay for noise
_LUCKY, _CONVINCING = 0.7, 1.7  # standard deviations of a guess, between which the credit rises from 0 to 1
_LENGTH_PERCENTS = (120, 160, 300)  # of the shorter answer; they divide the pairs by how much longer the other one is
_PRIOR_PAIRS = 10  # the weight of all pairs in the usual opinion on those of one such kind
_FULL_WEIGHT = 1024
_ROUNDS = 6


class PairVote(NamedTuple):
    """One judge's verdict on one pair of answers.

    Attributes:
        judge: Identifies the person, who has at most one vote on each pair.
        pair: Identifies the pair.
        lengths: The characters in its first and its second answer.
        words: Their numbers of words.
        value: 1 if the first answer is better, -1 if the second is, and 0 for a tie.
        groups: What the judge has said about themselves, such as "region: coast".
    """

    judge: str
    pair: bytes
    lengths: tuple[int, int]
    words: tuple[int, int]
    value: int
    groups: tuple[str, ...] = ()

    @classmethod
    def of(cls, judge: str, columns: Sequence[Column], cells: Mapping[str, Any]) -> Self:
        """Return the vote in the `cells` of an item that a `judge` has given to a campaign with these `columns`."""
        first, second = cells[judgments.ANSWER_A], cells[judgments.ANSWER_B]
        return cls(
            judge,
            judgments.pair_key(cells),
            (len(first), len(second)),
            (len(first.split()), len(second.split())),
            judgments.Choice(cells[judgments.CHOICE]).sign,
            judgments.groups_of(columns, cells),
        )

    @property
    def longer(self) -> int:
        """The `value` of a vote for the longer answer, or 0 if both are equally long."""
        return _compare(*self.lengths)

    @property
    def guesses(self) -> tuple[int, int]:
        """The `value` of a vote for the answer with more characters, and of one for that with more words."""
        return _compare(*self.lengths), _compare(*self.words)


class JudgeRating(NamedTuple):
    """What the comparison with other judges shows about one.

    Attributes:
        credit: The share of the full price that the judge's votes earn, from 0 to 1.
        compared: The pairs on which another judge with a weight has voted too.
        is_guessing: Whether enough votes were compared, and they agree no better than a guess, neither with everybody's
            nor with those of a group of the judge.
    """

    credit: float
    compared: frozenset[bytes]
    is_guessing: bool


class _Evidence(NamedTuple):
    effort: float
    certainty: float  # from 0 if luck explains the effort, to 1
    compared: frozenset[bytes]


def rate_judges(votes: Sequence[PairVote]) -> dict[str, JudgeRating]:
    """Return the rating of everybody who has cast some of the `votes`. Their order does not matter."""
    ratings = _rate(votes)
    # A few who agree perfectly can outweigh many who find the pairs hard. They must not take the pay of those many.
    outweighed = [each for each in votes if ratings[each.judge].credit < 1]
    if _count_convincing(outweighed, among := _rate(outweighed)) > _count_convincing(votes, ratings):
        ratings |= {judge: each for judge, each in among.items() if each.credit > ratings[judge].credit}
    by_group = defaultdict(list)
    for vote in votes:
        for group in vote.groups:
            by_group[group].append(vote)
    # A group that is outvoted on most pairs cannot be told from one person with many wallets, so it earns no credit.
    # But it is not guessing, and its votes must reach the review.
    for members in by_group.values():
        if any(ratings[each.judge].is_guessing for each in members):
            for judge in (judge for judge, within in _rate(members).items() if within.credit == 1):
                ratings[judge] = ratings[judge]._replace(is_guessing=False)
    return ratings


def _count_convincing(votes: Sequence[PairVote], ratings: Mapping[str, JudgeRating]) -> int:
    return sum(ratings[each.judge].credit == 1 for each in votes)


def _rate(votes: Sequence[PairVote]) -> dict[str, JudgeRating]:
    by_judge = defaultdict(list)
    for vote in votes:
        by_judge[vote.judge].append(vote)
    weights, ratings = dict.fromkeys(by_judge, _FULL_WEIGHT), dict[str, JudgeRating]()
    for _ in range(_ROUNDS):
        opinions = _Opinions(votes, weights)
        evidence = {judge: _weigh(own, opinions) for judge, own in by_judge.items()}
        usual = _usual_effort(evidence.values())
        for judge, (effort, certainty, compared) in evidence.items():
            credit = min(certainty, _clip((effort / usual - _NO_EFFORT) / (FULL_EFFORT - _NO_EFFORT)))
            ratings[judge] = JudgeRating(credit, compared, is_guessing=not credit and len(compared) >= MIN_COMPARED)
        # The square lets a minority that agrees only with itself fade within a few rounds. A judge with too few votes
        # to be rated stays a witness where there is no better one.
        trust = {judge: min(each.certainty, _clip(each.effort / usual)) for judge, each in evidence.items()}
        weights = {
            judge: max(int(_FULL_WEIGHT * each * each), len(by_judge[judge]) < MIN_COMPARED)
            for judge, each in trust.items()
        }
    return _with_guessers(ratings, votes)


def _with_guessers(ratings: dict[str, JudgeRating], votes: Sequence[PairVote]) -> dict[str, JudgeRating]:
    """Also mark those who always vote by position or length, which shows without any comparison."""
    counts = Counter(each.judge for each in votes)
    patterns = defaultdict[str, set[tuple[tuple[int, int], int]]](set)
    for vote in votes:
        patterns[vote.judge].add((vote.guesses, vote.value))
    return {
        judge: rating._replace(is_guessing=True)
        if counts[judge] >= ADVISED_JUDGMENTS and len(patterns[judge]) == len(dict(patterns[judge]))
        else rating
        for judge, rating in ratings.items()
    }


class _Opinions:
    """The weighted votes on each pair, and what the answers' lengths predict of them."""

    def __init__(self, votes: Sequence[PairVote], weights: Mapping[str, int]) -> None:
        self._weights = weights
        self._sums, self._totals = Counter[bytes](), Counter[bytes]()
        for vote in votes:
            self._sums[vote.pair] += weights[vote.judge] * vote.value
            self._totals[vote.pair] += weights[vote.judge]
        for_longer = defaultdict(list)
        for pair, vote in {each.pair: each for each in votes if each.longer and self._totals[each.pair]}.items():
            for_longer[_length_kind(vote)].append(vote.longer * self._sums[pair] / self._totals[pair])
        overall = _mean([each for kind in for_longer.values() for each in kind])
        self._usual = {
            kind: (math.fsum(own) + _PRIOR_PAIRS * overall) / (len(own) + _PRIOR_PAIRS)
            for kind, own in for_longer.items()
        }

    def of_others(self, vote: PairVote) -> float | None:
        """Return the other judges' opinion on a vote's pair beyond the usual one, or None if they have none."""
        own = self._weights[vote.judge]
        total = self._totals[vote.pair] - own
        if not total:
            return None
        return (self._sums[vote.pair] - own * vote.value) / total - vote.longer * self._usual.get(_length_kind(vote), 0)


def _weigh(votes: Sequence[PairVote], opinions: _Opinions) -> _Evidence:
    """Compare the `votes` of one judge with the others' opinions."""
    parts = defaultdict(list)
    for vote in votes:
        if (opinion := opinions.of_others(vote)) is not None:
            parts[vote.guesses].append((vote, opinion))
    own = [each for part in parts.values() for each in _centered([vote.value for vote, _ in part])]
    others = [each for part in parts.values() for each in _centered([opinion for _, opinion in part])]
    compared = frozenset(vote.pair for part in parts.values() for vote, _ in part)
    agreement, attainable = _dot(own, others), _dot(others, others)
    if agreement <= 0:
        return _Evidence(0.0, 0.0, compared)
    # The standard deviation of the agreement if the same votes were dealt to the pairs at random.
    luck = math.sqrt(attainable * _dot(own, own) / (len(own) - len(parts)))
    return _Evidence(agreement / attainable, _clip((agreement / luck - _LUCKY) / (_CONVINCING - _LUCKY)), compared)


def _usual_effort(evidence: Iterable[_Evidence]) -> float:
    """Return the effort behind the median vote of the convincing judges. It is low where the pairs are hard."""
    efforts = sorted(each.effort for each in evidence if each.certainty == 1 for _ in each.compared)
    return min(max(efforts[len(efforts) // 2] if efforts else 1.0, _LEAST_USUAL_EFFORT), 1.0)


def _compare(first: int, second: int) -> int:
    return (first > second) - (first < second)


def _length_kind(vote: PairVote) -> int:
    return bisect_right(_LENGTH_PERCENTS, 100 * max(vote.lengths) // max(1, min(vote.lengths)))


def _centered(values: Sequence[float]) -> list[float]:
    mean = _mean(values)
    return [each - mean for each in values]


def _mean(values: Sequence[float]) -> float:
    return math.fsum(values) / max(1, len(values))


def _dot(first: Sequence[float], second: Sequence[float]) -> float:
    return math.fsum(one * other for one, other in zip(first, second, strict=True))


def _clip(value: float) -> float:
    return min(max(value, 0.0), 1.0)
