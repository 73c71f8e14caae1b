"""Pictures on a scale that models do not expect are noticed; other data has no such range."""

import numpy as np
import pytest

from hydra_node.console.pixel_scale import misfit


@pytest.mark.parametrize(
    ("brightest", "scale", "seen"),
    [(16, 16, ""), (15, 16, ""), (1, 1, ""), (16, 1, "0 to 16"), (255, 1, "0 to 255"), (1, 16, "0 to 0.0625")],
)
def test_pixels_shall_run_from_0_to_1(brightest: float, scale: float, seen: str) -> None:
    pictures = np.linspace(0, brightest, 128, dtype=np.float32).reshape(2, 8, 8)
    found = misfit(pictures, scale)
    assert seen in found and bool(seen) == bool(found)


def test_tables_texts_and_standardised_pictures_have_no_such_range() -> None:
    assert not misfit(np.full((4, 64), 200, np.uint8))
    assert not misfit(np.linspace(-3, 3, 128).reshape(2, 8, 8))
