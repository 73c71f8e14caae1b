"""What the box to try a model shows."""

import pytest

from hydra_node.dashboard.actions import _shorten_table


@pytest.mark.parametrize(
    ("printed", "shown"),
    [
        ('label,"p(Oak, red)",p(Birch)\n"Oak, red",0.919,0.081\nBirch,0.25,0.75', "Oak, red (92%)\nBirch (75%)"),
        ("label, said the speaker", "label, said the speaker"),
    ],
)
def test_probabilities_become_one_line_for_each_row(printed: str, shown: str) -> None:
    assert _shorten_table(printed) == shown
