"""The mutation test of the contracts runs only at night, so the gate checks that its rules still apply."""

from scripts import planted_bugs


def test_every_rule_matches_its_contract() -> None:
    mutated = {bug.path.stem for bug in planted_bugs.find_bugs()}
    assert set(planted_bugs.RULES) <= mutated
