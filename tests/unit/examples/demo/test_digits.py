"""The demo's digits are dealt without overlap, and leave the post office weak on the rare ones."""

import pytest

from examples.demo import digits, sponsor


@pytest.mark.parametrize("seed", [1, 2])
def test_only_the_copier_holds_an_image_of_somebody_else(seed: int) -> None:
    held = {name: {image.tobytes() for image in part.images} for name, part in digits.deal(seed).items()}
    assert held.pop("copier") <= held["own"]
    dealt = (digits.OWN, digits.TEST, digits.SCHOOL, digits.LIBRARY, digits.MISLABELED)
    assert len(set().union(*held.values())) == sum(sum(counts.values()) for counts in dealt)


def test_the_post_office_alone_is_weak_only_on_the_rare_digits() -> None:
    parts = digits.deal(1)
    accuracy = sponsor.summarize(sponsor.train_alone(parts["own"], parts["test"]))
    assert accuracy["rare"] < 0.7 and accuracy["common"] > 0.9
