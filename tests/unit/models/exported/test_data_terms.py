"""A model that is trained further keeps the licenses and consent statements of its earlier data."""

from pathlib import Path

import pytest

from hydra_node.datasets.lineage import DataTerms
from hydra_node.errors import UnsupportedModelError
from hydra_node.models.exported import data_terms

CAMPAIGN = DataTerms("CC-BY-NC-4.0", consent="My recordings may train a recognizer.")
OWN = DataTerms("MIT")


def test_a_later_model_keeps_a_campaigns_terms_and_warns_of_withdrawals(tmp_path: Path) -> None:
    data_terms.save(tmp_path, [CAMPAIGN, OWN])
    notes: list[str] = []

    assert data_terms.inherit(tmp_path, [OWN], notes.append) == (OWN, CAMPAIGN)
    assert any("withdrawn" in note for note in notes)


def test_damaged_terms_are_not_taken_for_none(tmp_path: Path) -> None:
    (tmp_path / data_terms.FILE).write_text('[{"license": ')

    with pytest.raises(UnsupportedModelError, match="export that model again"):
        data_terms.inherit(tmp_path, [OWN], print)
