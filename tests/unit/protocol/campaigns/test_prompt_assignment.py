"""Everybody gets the prompts that are most needed."""

from hydra_node.protocol.campaigns.prompt_assignment import (
    Answers,
    PromptAssignment,
    count_answers,
    most_needed_prompts,
)


def answers(contributor: str, *prompts: int, is_invited: bool = True) -> Answers:
    return Answers(contributor, is_invited, frozenset(b"%d" % each for each in prompts))


def next_prompts(total: int, given: list[Answers], contributor: str, start: float, count: int) -> list[int]:
    return most_needed_prompts(
        count_answers([b"%d" % each for each in range(total)], given, contributor), PromptAssignment(start), count
    )


def test_the_fewest_answers_come_first_and_ones_own_never() -> None:
    given = [answers("0xa", 0, 1), answers("0xb", 0), answers("0xC", 2)]
    assert next_prompts(4, given, "0xc", 0.7, 10) == [3, 1, 0]


def test_a_class_that_starts_at_once_shares_what_is_left() -> None:
    given = [answers("early", *range(100, 420))]
    shares = [next_prompts(420, given, f"pupil {seat}", seat / 4, 25) for seat in range(4)]
    assert sorted(index for share in shares for index in share) == list(range(100))


def test_neither_wallets_nor_repetition_bury_a_prompt() -> None:
    junk = [answers(f"wallet {number}", 2, is_invited=False) for number in range(50)]
    given = [answers("0xa", 0), answers("0xb", 0), *[answers("0xd", 1)] * 9, *junk]
    assert next_prompts(4, given, "0xc", 0, 4) == [3, 2, 1, 0]
