"""Several people's answers to one prompt are paid, but one person's only once."""

from collections.abc import Sequence

import pytest

from harness.lots import with_label
from hydra_node.datasets import items
from hydra_node.datasets.columns import Column
from hydra_node.datasets.items import Item
from hydra_node.protocol.campaigns.prompts import Prompts
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.campaigns.scores import Standing
from hydra_validator.scoring.results import RevealedSubmission, SubmissionScore
from hydra_validator.scoring.score import score_campaign
from tests.support.recordings import tone
from tests.support.validator.digits_campaign import VIEW, cast


def label(
    examples: int, *lots: tuple[str, Sequence[Item]], standing: Standing = Standing.INVITED
) -> tuple[SubmissionScore, ...]:
    """Score labels for the digits from 80 to 140, of which a reference of 100 holds the first twenty."""
    digits = cast(1).reference
    prompts = Prompts.of(VIEW, [VIEW.content_columns[0].name], digits[80:140])
    entries = [RevealedSubmission(0, account, tuple(lot), standing=standing) for account, lot in lots]
    return score_campaign(digits[:examples], entries, VIEW, seed=1, prompts=prompts).submissions


@pytest.mark.parametrize("examples", [2, 100])
def test_each_account_is_paid_once_for_each_posted_prompt(examples: int) -> None:
    digits = cast(1).reference
    lot = digits[80:120]
    first, second, again, unposted = label(examples, ("a", lot), ("b", lot * 2), ("a", lot), ("c", digits[140:160]))
    assert all(first.accepted) and second.score == first.score
    assert set(again.reasons) == set(second.reasons[40:]) == {"already-answered"}
    assert set(unposted.reasons) == {"unknown-prompt"}


def test_a_strangers_labels_are_unchecked_but_wrong_ones_are_refused_and_can_be_corrected() -> None:
    lot = cast(1).reference[100:140]
    shifted = [with_label(VIEW, item, (VIEW.label(item) + 1) % 10) for item in lot]
    wrong, right = label(100, ("a", shifted), ("a", lot), standing=Standing.STRANGER)
    assert wrong.score == 0 and len(right.unchecked) == sum(right.accepted) == 40


def test_a_recording_is_paid_once_whoever_sends_it_for_whichever_sentence() -> None:
    view = RowView((Column("audio", "audio", shape=(16_000,)), Column("text", "text", "completion", shape=(20,))))

    def reading(hertz: int, text: str) -> Item:
        return items.encode(view.columns, {"audio": tone(hertz), "text": text})

    lots = [reading(200, "one"), reading(300, "one"), reading(200, "two"), reading(100, "one")]
    entries = [RevealedSubmission(0, str(who), (item,), standing=Standing.INVITED) for who, item in enumerate(lots)]
    scored = score_campaign([reading(100, "one")], entries, view, seed=1, prompts=Prompts.of(view, ["text"], lots))
    assert [entry.score for entry in scored.submissions] == [32, 32, 0, 0]
