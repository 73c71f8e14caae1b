"""Detection of images that are not scaled to [0, 1]."""

import numpy as np
import pytest

from hydra_node.events import show
from hydra_node.roles.sponsor.campaigns.reference import warn_of_pixel_scale


@pytest.mark.parametrize(
    ("brightest", "scale", "seen"),
    [(16, 16, ""), (15, 16, ""), (1, 1, ""), (16, 1, "0 to 16"), (255, 1, "0 to 255"), (1, 16, "0 to 0.0625")],
)
def test_warns_about_wrongly_scaled_pixels(brightest: float, scale: float, seen: str, capsys) -> None:
    pictures = np.linspace(0, brightest, 128, dtype=np.float32).reshape(2, 8, 8)
    warn_of_pixel_scale(show, pictures / scale)
    found = capsys.readouterr().out
    assert seen in found and bool(seen) == bool(found)


def test_ignores_tables_text_and_standardized_images(capsys) -> None:
    warn_of_pixel_scale(show, np.full((4, 64), 200, np.uint8))
    warn_of_pixel_scale(show, np.linspace(-3, 3, 128).reshape(2, 8, 8))
    assert not capsys.readouterr().out
