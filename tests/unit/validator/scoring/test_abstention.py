"""The scorer accepts what it cannot judge, believes the invited, and still refuses what it can tell from either."""

import random
from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import pytest

from harness.lots import with_label
from hydra_node.datasets.items import Item
from hydra_node.errors import HydraError
from hydra_node.protocol.campaigns import languages
from hydra_node.protocol.campaigns.scores import Standing
from hydra_node.protocol.campaigns.wanted_groups import parse_wants
from hydra_validator.scoring.coherence import reject_word_salad
from hydra_validator.scoring.results import RevealedSubmission, SubmissionScore
from hydra_validator.scoring.rows import Rows
from hydra_validator.scoring.rule import ORDINARY
from hydra_validator.scoring.score import score_campaign
from tests.support.items import array_view, make_item, text_view
from tests.support.validator.digits_campaign import VIEW, cast

CAST = cast(1)
COMMON = [item for item in CAST.submissions[0].items if VIEW.label(item) < 5]
RARE = [item for item in CAST.submissions[0].items if VIEW.label(item) >= 5]
TEXTS = text_view(400, classes=2)
ENGLISH = (
    "the farmer children teacher market water river morning evening buys sells carries brings new old big small with "
    "from their food school road house rain every because village doctor walks quickly and to"
)
SWAHILI = (
    "mkulima watoto mwalimu sokoni maji mto asubuhi jioni ananunua anauza anabeba analeta mpya zamani kubwa ndogo na "
    "kutoka yao chakula shule barabara nyumba mvua kila sababu kijiji daktari anatembea haraka kwa katika"
)


def score(
    *lots: Sequence[Item], examples: int = 3, standing: Standing = Standing.STRANGER
) -> Sequence[SubmissionScore]:
    """Score against a reference with only a few examples of the digits from 5 to 9."""
    reference = [item for item in CAST.submissions[1].items if VIEW.label(item) < 5]
    for label in range(5, 10):
        reference += [item for item in CAST.reference if VIEW.label(item) == label][:examples]
    entries = [
        RevealedSubmission(number, str(number), tuple(lot), standing=standing) for number, lot in enumerate(lots)
    ]
    return score_campaign(reference, entries, VIEW, seed=1, wants=parse_wants(["class=7"], VIEW)).submissions


def prices(entry: SubmissionScore) -> float:
    return entry.score / len(entry.buckets) / ORDINARY


def with_rare_labels(lot: Sequence[Item]) -> list[Item]:
    return [with_label(VIEW, item, 5 + place % 5) for place, item in enumerate(lot)]


@pytest.mark.parametrize("examples", [0, 3])
def test_rare_classes_earn_the_price_but_are_no_shelter(examples: int) -> None:
    junk = [with_rare_labels(lot[:60]) for lot in (COMMON[60:], RARE[60:], CAST.submissions[2].items)]
    diluted = RARE[120:] + [with_label(VIEW, item, (VIEW.label(item) + 1) % 5) for item in COMMON[120:150]]
    common, rare, *cheats = score(COMMON[:60], RARE[:60], *junk, diluted, examples=examples)
    assert not common.unchecked and len(rare.unchecked) >= 57
    assert 0.9 <= prices(rare) <= 1, "a stranger earns no bonus, although a class is wanted"
    assert all(prices(cheat) <= 0.05 for cheat in cheats)


def test_three_examples_expose_swapped_labels() -> None:
    (swapped,) = score([with_label(VIEW, item, 5 + (VIEW.label(item) + 1) % 5) for item in RARE[:60]])
    assert swapped.score == 0


def test_the_invited_may_contradict_the_reference_but_not_send_copies_or_noise() -> None:
    renamed = [with_label(VIEW, item, 2) for item in COMMON if VIEW.label(item) == 1]
    careless = [item for item in COMMON if VIEW.label(item) != 1]
    careless[:20] = [
        with_label(VIEW, item, (VIEW.label(item) + 1 + place % 4) % 5) for place, item in enumerate(careless[:20])
    ]
    lots = RARE[:60], renamed, careless, RARE[:60], with_rare_labels(CAST.submissions[2].items)
    rare, believed, corrected, copies, noise = score(*lots, standing=Standing.INVITED)
    assert prices(rare) > 1.3 and rare.extra
    assert np.mean(believed.accepted) >= 0.9 and score(renamed)[0].score == 0
    assert np.mean(corrected.accepted[:20]) <= 0.2 and np.mean(corrected.accepted[20:]) >= 0.95
    assert copies.score == noise.score == 0


def sentences(words: Sequence[str], count: int, space: str = " ", length: int = 10) -> list[str]:
    draw = random.Random(1)
    return [space.join(draw.sample(words, length)) for _ in range(count)]


def score_texts(*lots: Sequence[str], declared: Sequence[str]) -> Sequence[SubmissionScore]:
    reference, *others = (
        tuple(make_item(TEXTS, text) for text in lot) for lot in (sentences(ENGLISH.split(), 100), *lots)
    )
    entries = [RevealedSubmission(number, str(number), lot) for number, lot in enumerate(others)]
    return score_campaign(reference, entries, TEXTS, seed=1, languages=declared).submissions


def test_only_a_declared_language_is_exempt() -> None:
    swahili, gibberish = sentences(SWAHILI.split(), 30), sentences("abcdefghijklmnopqrstuvwxyz    ", 30, "", 30)
    declared, noise = score_texts(swahili, gibberish, declared=["sw"])
    assert len(declared.unchecked) >= 27 and prices(declared) >= 0.9
    assert noise.score == score_texts(swahili, declared=["es"])[0].score == 0


@pytest.mark.slow
@pytest.mark.parametrize(("code", "first", "letters", "size"), [("th", 0x0E01, 40, 4), ("ja", 0x3042, 80, 3)])
def test_copies_are_told_from_new_texts_in_scripts_without_spaces(
    code: str, first: int, letters: int, size: int
) -> None:
    vocabulary = sentences([chr(first + offset) for offset in range(letters)], 300, "", size)
    texts = sentences(vocabulary, 40, "", 15)
    honest, copies = score_texts(texts, [text[20:] + text[:20] for text in texts], declared=[code])
    assert prices(honest) >= 0.9 and copies.score == 0


def test_the_languages_of_a_reference_and_of_short_texts_are_found() -> None:
    assert languages.languages_of(sentences(SWAHILI.split(), 20) + sentences(ENGLISH.split(), 80)) == ("en", "sw")
    assert set(languages.identify(sentences(SWAHILI.split(), 30, length=2), ["en", "es", "sw"])) == {"sw"}
    with pytest.raises(HydraError, match="'Swahili'"):
        languages.check_codes(["es", "Swahili"])


def test_rows_of_a_rare_class_do_not_excuse_shuffled_rows_of_the_others() -> None:
    draw = np.random.default_rng(1)

    view = array_view((8,), classes=3, dtype="float32")

    def rows(count: int, classes: list[int], *, is_shuffled: bool = False) -> tuple[Item, ...]:
        labels = draw.choice(classes, count)
        related = draw.normal(size=(count, 1)) + 0.4 * draw.normal(size=(count, 7))
        cells = np.column_stack(
            [draw.normal(3 * labels, 0.5), draw.permuted(related, axis=0) if is_shuffled else related]
        )
        return tuple(make_item(view, row, int(label)) for row, label in zip(cells, labels, strict=True))

    lot = RevealedSubmission(0, "", rows(30, [0, 1], is_shuffled=True) + rows(100, [2]))
    assert score_campaign(rows(500, [0, 1]), [lot], view, seed=1).score == 0


def test_a_dialect_may_read_backward_more_often_than_familiar_words() -> None:
    def read(backward: int, unknown_words: int) -> Rows:
        features = np.zeros((100, 1), np.int8)
        texture = np.array([[-1.0 if place < backward else 1.0, 10, unknown_words, 0] for place in range(100)])
        rows = Rows.of(np.zeros(100, np.int64), features, features, [None] * 100)
        return replace(rows, texture=texture, language=np.full(100, "en", object))

    reference = read(backward=2, unknown_words=1)
    assert not reject_word_salad(reference, read(backward=20, unknown_words=3)).any()
    assert reject_word_salad(reference, read(backward=20, unknown_words=1)).mean() > 0.3
    assert reject_word_salad(reference, read(backward=50, unknown_words=3)).mean() > 0.8
