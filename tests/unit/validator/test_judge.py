"""The rules that all judges share."""

from typing import Any, cast

import pytest

from hydra_validator.committee.judge import VoteInputs, reimburse


@pytest.mark.parametrize(
    ("reports", "excluded"),
    [
        (((12, b"lacks"), (6, b"holds")), True),
        (((11, b"lacks"), (1, b"holds")), False),
        (((11, b"lacks"), (7, b"garbage")), False),
        ((), False),
    ],
)
def test_only_a_quorum_excludes_an_input(reports: tuple[tuple[int, bytes], ...], excluded: bool) -> None:
    inputs = VoteInputs(cast(Any, None), 1, 12, reports)
    assert inputs.has_quorum(lambda report: report == b"lacks") is excluded


def test_only_those_who_gain_from_an_appeal_reimburse_it() -> None:
    before = {"early": 100}
    assert reimburse({"early": 60, "late": 40}, before, "watcher", 10) == {"early": 60, "late": 30, "watcher": 10}
    assert reimburse({"early": 97, "late": 3}, before, "late", 10) == {"early": 97, "late": 3}
    assert reimburse(before, before, "watcher", 10) == before
