"""Add up a collection's judgments by pair of answers: which answer wins, where groups disagree, and which model leads.

Only the items that `status` lets into the dataset count. Each has its judge's weight, by the rule with which validators
pay, so guessing counts for nothing even before a campaign is scored. This module writes nothing.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

from hydra_node.collection.index import IndexedUpload
from hydra_node.collection.state import CollectionState
from hydra_node.collection.status import IN_DATASET
from hydra_node.datasets import judgments
from hydra_node.datasets.judgments import Choice
from hydra_node.protocol.campaigns.agreement import PairVote, rate_judges
from hydra_node.protocol.campaigns.scores import FULL_SCORE

_NORMAL_QUANTILE = 1.96  # for an interval of 95%


class GivenJudgment(NamedTuple):
    """One person's verdict on a pair of answers.

    Attributes:
        choice: The answer that the person prefers, or a tie.
        weight: How much that counts, from 1 for a person whose care is unproven to 32.
        groups: The person's groups, such as "region: coast".
        written: The better answer that the person has written, or "".
        submission: The ID of its submission.
        item: Its index there.
    """

    choice: Choice
    weight: int
    groups: tuple[str, ...]
    written: str
    submission: int
    item: int


@dataclass(frozen=True)
class JudgedPair:
    """A prompt with two answers, and what people think of them. Get these from `Review.pairs`.

    Attributes:
        prompt: A text, or a list of messages.
        answers: The answers a and b.
        models: The names of the models that have written them, or None if those are unknown.
        judgments: The verdicts, without those of people who guess.
    """

    prompt: judgments.Prompt
    answers: tuple[str, str]
    models: tuple[str, str] | None
    judgments: tuple[GivenJudgment, ...]

    @property
    def votes(self) -> Counter[Choice]:
        """The number of people for each choice: "a", "b" and "tie"."""
        return Counter(each.choice for each in self.judgments)

    @property
    def verdict(self) -> Choice | None:
        """The choice with the most weight, or None if two have equally much."""
        (choice, most), *others = _weights(self.judgments).most_common()
        return None if others and others[0][1] == most else choice

    @property
    def is_contested(self) -> bool:
        """Whether each of the two answers has somebody's vote."""
        return {Choice.A, Choice.B} <= self.votes.keys()

    def votes_by_group(self) -> dict[str, Counter[Choice]]:
        """Return the `votes` of each group that has any."""
        found = defaultdict[str, Counter[Choice]](Counter)
        for each in self.judgments:
            for group in each.groups:
                found[group][each.choice] += 1
        return dict(sorted(found.items()))

    @cached_property
    def opposed_groups(self) -> tuple[str, ...]:
        """The groups that prefer one answer, while the other judges together prefer the other."""
        lead = _lead(self.votes)
        leads = {group: _lead(votes) for group, votes in self.votes_by_group().items()}
        return tuple(group for group, own in leads.items() if own * (lead - own) < 0)


class ModelShare(NamedTuple):
    """How often people prefer one model's answers to another model's. Get these from `Review.model_shares`.

    Attributes:
        model: The model's name.
        share: Its share of the wins, from 0 to 1. Each prompt counts alike, and a tie counts half.
        low: The lower end of the share's 95% interval.
        high: The upper end.
        prompts: The number of prompts on which it has been judged.
    """

    model: str
    share: float
    low: float
    high: float
    prompts: int


class JudgedPairs(NamedTuple):
    """The judged `pairs` of a collection, and the number of each account's judgments that are left out as `guesses`."""

    pairs: list[JudgedPair]
    guesses: Counter[str]


def add_up(
    state: CollectionState, uploads: Iterable[IndexedUpload], further_groups: Mapping[str, str] | None = None
) -> JudgedPairs:
    """Return the pairs that some `uploads` of a collection judge, in the order of their first judgments.

    `further_groups` gives some accounts one more group than their judgments name.
    """
    assert state.terms is not None
    cast: dict[tuple[str, bytes], tuple[PairVote, Mapping[str, Any], int, int]] = {}
    for indexed in uploads:
        judge = indexed.upload.received.contributor
        for place, item in enumerate(indexed.items):
            if item.row and item.state in IN_DATASET and judge not in state.texts.ignored and _is_in_order(item.row):
                vote = PairVote.of(judge, state.terms.columns, item.row)
                cast.setdefault((judge, vote.pair), (vote, item.row, indexed.submission, place))
    ratings = rate_judges([vote for vote, *_ in cast.values()])
    by_pair, rows, guesses = defaultdict(list), {}, Counter[str]()
    for vote, row, submission, place in cast.values():
        rating = ratings[vote.judge]
        if rating.is_guessing:
            guesses[vote.judge] += 1
            continue
        groups = (*vote.groups, *filter(None, [(further_groups or {}).get(vote.judge)]))
        weight, written = max(1, round(FULL_SCORE * rating.credit)), row[judgments.WRITTEN].strip()
        by_pair[vote.pair].append(
            GivenJudgment(Choice(row[judgments.CHOICE]), weight, groups, written, submission, place)
        )
        rows[vote.pair] = row
    pairs = [
        JudgedPair(
            row[judgments.PROMPT],
            (row[judgments.ANSWER_A], row[judgments.ANSWER_B]),
            state.answer_models.get(key.hex()),
            tuple(by_pair[key]),
        )
        for key, row in rows.items()
    ]
    return JudgedPairs(pairs, guesses)


def _is_in_order(row: Mapping[str, Any]) -> bool:
    """Return whether a judgment has its answers as they were posted. No validator may have looked at it."""
    posted = judgments.blind_pair(*(row[name] for name in judgments.POSTED))
    return bool(posted[judgments.ANSWER_A] == row[judgments.ANSWER_A])


def find_disagreements(pairs: Sequence[JudgedPair]) -> list[JudgedPair]:
    """Return the contested pairs. Those on which groups differ come first, by the votes behind each prompt."""
    evidence = Counter[str]()
    for pair in (each for each in pairs if each.opposed_groups):
        evidence[judgments.prompt_text(pair.prompt)] += len(pair.judgments)

    def rank(pair: JudgedPair) -> tuple[bool, int, str]:
        prompt = judgments.prompt_text(pair.prompt)
        return not pair.opposed_groups, -evidence[prompt], prompt

    return sorted((each for each in pairs if each.is_contested), key=rank)


def share_wins(pairs: Iterable[JudgedPair]) -> list[ModelShare]:
    """Return each model's share of the wins in the pairs that two different models have answered, the best first."""
    wins = defaultdict[str, dict[str, list[float]]](lambda: defaultdict(list))
    for pair in pairs:
        if pair.models and len(set(pair.models)) > 1:
            weights = _weights(pair.judgments)
            of_first = (weights[Choice.A] + weights[Choice.TIE] / 2) / weights.total()
            for model, share in zip(pair.models, (of_first, 1 - of_first), strict=True):
                wins[model][judgments.prompt_text(pair.prompt)].append(share)
    shares = (_estimate(model, [sum(each) / len(each) for each in own.values()]) for model, own in wins.items())
    return sorted(shares, key=lambda each: (-each.share, each.model))


def _estimate(model: str, by_prompt: Sequence[float]) -> ModelShare:
    """Return a mean with Wilson's interval. Votes on one prompt are not independent, so each prompt is one sample."""
    count, share = len(by_prompt), sum(by_prompt) / len(by_prompt)
    spread = _NORMAL_QUANTILE**2 / count
    center = (share + spread / 2) / (1 + spread)
    margin = math.sqrt(spread * share * (1 - share) + spread**2 / 4) / (1 + spread)
    return ModelShare(model, share, max(0.0, center - margin), min(1.0, center + margin), count)


def _weights(found: Iterable[GivenJudgment]) -> Counter[Choice]:
    weights = Counter[Choice]()
    for each in found:
        weights[each.choice] += each.weight
    return weights


def _lead(votes: Counter[Choice]) -> int:
    return votes[Choice.A] - votes[Choice.B]
