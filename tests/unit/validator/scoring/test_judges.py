"""People who judge answers are paid for agreeing with others, and for nothing that a guess or a copy achieves."""

import hashlib
import random
import re

import pytest

from harness.judging import VIEW, Judge, ScoredJudges, longer_of
from hydra_node.campaigns.answer_pairs import PairToJudge
from hydra_node.campaigns.control_pairs import control_pairs
from hydra_node.datasets import items, judgments
from hydra_node.datasets.judgments import Choice
from hydra_node.protocol.campaigns.prompts import Prompts
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.campaigns.scores import Standing
from hydra_validator.scoring.results import RevealedSubmission
from hydra_validator.scoring.score import score_campaign
from tests.support.judging import posted, right_choice

PAIRS = posted(200)


def judge(kind, choose, pairs=PAIRS, **options):
    return Judge(kind, [(pair, choose(pair)) for pair in pairs], **options)


def careful(kind="honest", errors=0.05, seed=0, pairs=PAIRS, **options):
    draw = random.Random(seed)
    return judge(
        kind, lambda at: right_choice(at).opposite if draw.random() < errors else right_choice(at), pairs, **options
    )


def honest(count=3, **options):
    return [careful(seed=seed, **options) for seed in range(count)]


def by_hash(pair):
    return Choice.A if hashlib.sha256(pair["prompt"].encode()).digest()[0] % 2 else Choice.B


def reasons(scored, number):
    return {scored.scores.reasons[each] for each in scored.scores.submissions[number].reasons}


GUESSES = {
    "first": lambda _: Choice.A,
    "tie": lambda _: Choice.TIE,
    "longer": longer_of,
    "shorter": lambda pair: longer_of(pair).opposite,
    "more words": lambda pair: [Choice.B, Choice.A][len(pair["answer_a"].split()) >= len(pair["answer_b"].split())],
}


@pytest.mark.parametrize("guess", GUESSES)
def test_a_majority_that_guesses_alike_earns_nothing_and_costs_the_others_nothing(guess):
    scored = ScoredJudges.of(PAIRS, [*[judge("lazy", GUESSES[guess])] * 4, *honest(2)])
    assert scored.pay() == {"lazy": 0, "honest": 1}
    assert reasons(scored, 0) == {"like-guessing"}


def test_coins_earn_little_however_they_are_split_among_wallets():
    draw = random.Random(1)
    parts = [PAIRS[start : start + 10] for start in range(0, len(PAIRS), 10)]
    coins = [judge("coin", lambda _: draw.choice([Choice.A, Choice.B]), part) for part in parts * 3]
    pay = ScoredJudges.of(PAIRS, [*coins, *honest()]).pay()
    assert pay["coin"] < 0.25 and pay["honest"] == 1


def test_pay_grows_with_the_share_of_pairs_that_are_read():
    def reading(share):
        return judge(share, lambda at: right_choice(at) if PAIRS.index(at) < 200 * float(share) else longer_of(at))

    pay = ScoredJudges.of(PAIRS, [*map(reading, ["0.1", "0.4", "0.9"]), *honest()]).pay()
    assert pay["0.1"] < 0.1 < pay["0.4"] < 0.8 < pay["0.9"] == 1


def test_wallets_without_an_invitation_are_neither_paid_nor_witnesses():
    ring = [judge("ring", by_hash, is_invited=False)] * 9
    scored = ScoredJudges.of(PAIRS, [*ring, judge("insider", by_hash), *honest(2)])
    assert scored.pay()["ring"] == 0 and scored.pay()["insider"] < 0.25 and scored.pay()["honest"] == 1
    assert reasons(scored, 0) == {"not-invited"}


def test_a_minority_that_agrees_only_with_itself_fades():
    pay = ScoredJudges.of(PAIRS, [*[judge("ring", by_hash)] * 2, *honest()]).pay()
    assert pay["ring"] < 0.25 and pay["honest"] == 1


def test_a_minority_that_agrees_perfectly_cannot_take_the_pay_for_hard_pairs():
    assert ScoredJudges.of(PAIRS, [*[judge("ring", by_hash)] * 2, *honest(errors=0.2)]).pay()["honest"] > 0.9


def test_a_group_that_is_always_outvoted_stays_in_the_review():
    contrary = [judge("contrary", lambda pair: right_choice(pair).opposite, group="hills")] * 2
    scored = ScoredJudges.of(PAIRS, [*contrary, *honest(4)])
    assert scored.pay() == {"contrary": 1 / 32, "honest": 1}


def test_pairs_that_nobody_else_judges_earn_no_more_than_the_compared_ones():
    last = judge("last", lambda pair: right_choice(pair) if pair in PAIRS[:20] else Choice.A)
    scored = ScoredJudges.of(PAIRS, [last, *honest(pairs=PAIRS[:20], errors=0)])
    assert scored.scores.submissions[0].buckets.count(32) == 40
    assert len(scored.scores.submissions[0].unchecked) == 180


def test_somebody_with_too_few_judgments_is_kept_although_nothing_shows_their_care():
    scored = ScoredJudges.of(PAIRS, [careful(pairs=PAIRS[:2]), careful(pairs=PAIRS[100:])])
    assert [set(each.buckets) for each in scored.scores.submissions] == [{1}, {1}]


def test_the_scores_do_not_depend_on_the_order_of_the_submissions():
    judges = [careful(str(seed), errors=seed / 20, seed=seed, pairs=PAIRS[seed * 9 :][:60]) for seed in range(10)]
    pay = ScoredJudges.of(PAIRS, judges).pay()
    assert pay == ScoredJudges.of(PAIRS, judges[::-1]).pay()
    assert any(1 / 32 < each < 1 for each in pay.values())


def score(view, *submitted, may_change=False):
    prompts = Prompts(view, judgments.POSTED, tuple(items.encode(view.columns[:3], each) for each in PAIRS), may_change)
    entries = [RevealedSubmission(at, who, found, "", Standing.INVITED) for at, (who, found) in enumerate(submitted)]
    return [each.reasons for each in score_campaign((), entries, view, seed=0, prompts=prompts).submissions]


def test_a_pair_counts_once_for_a_judge_and_only_if_it_was_posted():
    swapped = PAIRS[0] | {"answer_a": PAIRS[0]["answer_b"], "answer_b": PAIRS[0]["answer_a"]}
    found = (*careful(pairs=[PAIRS[0], PAIRS[0], swapped]).encode(), b"junk")
    assert score(VIEW, ("ada", found)) == [("", "already-answered", "unknown-prompt", "malformed")]
    assert score(VIEW, ("ada", found), may_change=True) == score(VIEW, ("ada", found))


def test_careful_judges_are_paid_if_the_better_model_always_writes_less():
    rows = [
        PairToJudge(f"Task {n}", (f"Do {n}.", f"Task {n}, " + "and so on " * (2 + n % 7)), ("new", "old"))
        for n in range(60)
    ]
    pairs = [judgments.blind_pair(each.prompt, *each.answers) for each in (*rows, *control_pairs(rows))]

    def read(pair):
        number = pair["prompt"].split()[1]
        fits = {choice: number == re.search(r"\d+", pair[f"answer_{choice}"])[0] for choice in (Choice.A, Choice.B)}
        return longer_of(pair).opposite if all(fits.values()) else max(fits, key=fits.get)

    judges = [*[judge("honest", read, pairs)] * 3, *[judge("shorter", GUESSES["shorter"], pairs)] * 3]
    assert ScoredJudges.of(pairs, judges).pay() == {"honest": 1, "shorter": 0}
    assert not control_pairs([each._replace(models=("new", "old")[:: (-1) ** n]) for n, each in enumerate(rows)])


def test_revealing_another_judges_file_as_ones_own_earns_nothing():
    view = RowView(judgments.judging_columns("text", 99, 99, {}, is_sealed=True))
    ada, bola = (items.encode(view.columns, PAIRS[0] | {"choice": "a", "own_answer": "", "salt": at}) for at in (1, 2))
    assert score(view, ("ada", (ada,)), ("eve", (ada,)), ("bola", (bola,))) == [("",), ("exact-duplicate",), ("",)]


def test_answers_of_equal_length_need_no_control_pairs():
    assert not control_pairs([PairToJudge(f"{n}?", (f"yes {n}", f"not {n}"), ("new", "old")) for n in range(10)])
