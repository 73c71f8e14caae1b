"""Everybody gets the prompts that are most needed."""

from hydra_node.protocol.campaigns.assignment import Answers, most_needed


def answers(contributor: str, *prompts: int, is_invited: bool = True) -> Answers:
    return Answers(contributor, is_invited, frozenset(prompts))


def test_the_fewest_answers_come_first_and_ones_own_never() -> None:
    given = [answers("0xa", 0, 1), answers("0xb", 0), answers("0xC", 2)]
    assert most_needed(4, given, "0xc", 0.7, 10) == [3, 1, 0]


def test_a_class_that_starts_at_once_shares_what_is_left() -> None:
    given = [answers("early", *range(100, 420))]
    shares = [most_needed(420, given, f"pupil {seat}", seat / 4, 25) for seat in range(4)]
    assert sorted(index for share in shares for index in share) == list(range(100))


def test_neither_wallets_nor_repetition_bury_a_prompt() -> None:
    junk = [answers(f"wallet {number}", 2, is_invited=False) for number in range(50)]
    given = [answers("0xa", 0), answers("0xb", 0), *[answers("0xd", 1)] * 9, *junk]
    assert most_needed(4, given, "0xc", 0, 4) == [3, 2, 1, 0]
