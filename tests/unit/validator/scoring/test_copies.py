"""Copies that were changed on purpose belong to whoever had the original first."""

from string import ascii_lowercase

import numpy as np
import pytest
from PIL import Image

from hydra_node.datasets.items import Item
from hydra_validator.scoring.results import RevealedSubmission, SubmissionScore
from hydra_validator.scoring.score import score_campaign
from tests.support.items import array_view, raw_item, text_view
from tests.support.validator.digits_campaign import digits

SIDE = 64
IMAGES = array_view((SIDE, SIDE), classes=10, scale=255)
TEXTS = text_view(200, classes=2)


def enlarged(image: np.ndarray) -> np.ndarray:
    return np.asarray(Image.fromarray(image).resize((SIDE, SIDE), Image.Resampling.BILINEAR))


def copies(scored: SubmissionScore) -> float:
    """The share called copies, without what was refused before copies were sought."""
    reached = [reason for reason in scored.reasons if reason not in ("out-of-distribution", "label-mismatch")]
    return float(np.mean([reason == "near-duplicate" for reason in reached]))


@pytest.mark.slow
def test_an_image_cut_out_of_another_is_a_copy() -> None:
    rng = np.random.default_rng(1)
    pixels, labels = digits()
    chosen = rng.permutation(len(labels))[:260]
    images = [enlarged((pixels[place].reshape(8, 8) * 15.9).astype(np.uint8)) for place in chosen]
    cut = []
    for image in images[100:180]:
        top, bottom, left, right = rng.integers(0, 4, 4)
        # Every other one is mirrored besides.
        cut.append(enlarged(image[1 + top : SIDE - bottom, left : SIDE - right][:, :: (-1) ** len(cut)]))

    def items(found: list[np.ndarray], places: np.ndarray) -> tuple[Item, ...]:
        return tuple(raw_item(image.tobytes(), int(labels[place])) for image, place in zip(found, places, strict=True))

    entries = [
        RevealedSubmission(1, "0x1", items(images[100:180], chosen[100:180])),
        RevealedSubmission(2, "0x2", items(cut, chosen[100:180])),
        RevealedSubmission(3, "0x3", items(images[180:], chosen[180:])),
    ]
    known = items(images[:100], chosen[:100])
    owner, thief, other = score_campaign(known, entries, IMAGES, seed=1).submissions
    assert copies(thief) >= 0.95
    assert thief.score == 0
    assert copies(owner) <= 0.02 and copies(other) <= 0.02


def test_a_text_with_more_text_behind_it_is_a_copy() -> None:
    rng = np.random.default_rng(1)
    words = ["".join(rng.choice(list(ascii_lowercase), 5)) for _ in range(60)]
    texts = [" ".join(rng.choice(words, 12)) for _ in range(200)]
    longer = [f"{text} {' '.join(rng.choice(words, 6))}" for text in texts[100:150]]

    def items(written: list[str]) -> tuple[Item, ...]:
        return tuple(raw_item(text.encode(), 0) for text in written)

    entries = [
        RevealedSubmission(i, f"0x{i}", items(part)) for i, part in enumerate((texts[100:150], longer, texts[150:]))
    ]
    owner, thief, other = score_campaign(items(texts[:100]), entries, TEXTS, seed=1).submissions
    assert copies(thief) >= 0.9
    assert copies(owner) <= 0.02 and copies(other) <= 0.02


@pytest.mark.slow
def test_crops_of_color_photos_are_copies() -> None:
    rng = np.random.default_rng(1)
    scenes = [Image.fromarray(each).resize((SIDE, SIDE)) for each in rng.integers(256, size=(160, 6, 6, 3), dtype="u1")]
    crops = [scene.crop((0, 0, 51, 51)).resize((SIDE, SIDE)) for scene in scenes[100:130]]
    known, given = ([raw_item(each.tobytes(), 0) for each in part] for part in (scenes[:100], scenes[100:] + crops))
    view = array_view((SIDE, SIDE, 3), classes=10)
    (scored,) = score_campaign(known, [RevealedSubmission(0, "", tuple(given))], view, seed=1).submissions
    assert np.mean(scored.accepted[:60]) >= 0.9 and np.mean(scored.accepted[60:]) <= 0.1


@pytest.mark.slow
@pytest.mark.parametrize("shift", [(2, 5), (-7, 4)])
def test_a_shifted_image_is_a_copy(shift: tuple[int, int]) -> None:
    scenes = [enlarged(each) for each in np.random.default_rng(1).integers(256, size=(100, 8, 8), dtype="u1")]
    known, moved = ([raw_item(np.roll(each, by, (0, 1)).tobytes(), 0) for each in scenes] for by in ((0, 0), shift))
    assert (
        copies(score_campaign(known, [RevealedSubmission(0, "", tuple(moved))], IMAGES, seed=1).submissions[0]) >= 0.95
    )


@pytest.mark.slow
def test_stripes_in_other_colors_are_no_copies() -> None:
    """Such pictures have equal difference hashes."""
    random = np.random.default_rng(1)
    flags = []
    for label in [0, 1] * 70:
        stripes = Image.fromarray(random.integers(256, size=(1, random.integers(2, 6), 3), dtype="u1"))
        flags.append(
            raw_item(stripes.resize((SIDE, SIDE), Image.Resampling.NEAREST).rotate(90 * label).tobytes(), label)
        )
    view = array_view((SIDE, SIDE, 3), classes=2)
    (scored,) = score_campaign(flags[:100], [RevealedSubmission(0, "", tuple(flags[100:]))], view, seed=1).submissions
    assert np.mean(scored.accepted) >= 0.9


@pytest.mark.parametrize("mark", ["\u200b", "\x07", "\u0301", "\ue000"])
def test_unseen_characters_do_not_make_a_text_new(mark: str) -> None:
    random = np.random.default_rng(1)
    texts = ["".join(random.choice(list("abcdefgh  "), 40)) for _ in range(60)]
    known, marked = ([raw_item(each.join(text).encode(), 0) for text in texts] for each in ("", mark))
    (scored,) = score_campaign(known, [RevealedSubmission(0, "", tuple(marked))], TEXTS, seed=1).submissions
    assert not any(scored.novelty) and scored.score == 0


@pytest.mark.slow
def test_photos_with_the_layout_of_others_are_no_copies() -> None:
    random = np.random.default_rng(1)
    layouts = [enlarged(each) for each in random.integers(128, size=(60, 4, 4), dtype="u1")]
    photos = [layout + enlarged(random.integers(128, size=(20, 20), dtype="u1")) for layout in layouts * 2]
    found = tuple(raw_item(photo.tobytes(), 0) for photo in photos)
    (scored,) = score_campaign(found[:60], [RevealedSubmission(0, "", found[60:])], IMAGES, seed=1).submissions
    assert copies(scored) <= 0.1
