"""At default terms, audits are cheap and cheating loses money, in the simulation of a whole job."""

import pytest

from benchmarks.audit_cost import CASES, cheated_jobs, honest_jobs
from benchmarks.support.virtual_committee import Cheating
from hydra_node.protocol.jobs import deterrence
from hydra_validator.audit import backlog

pytestmark = pytest.mark.slow


def profit(name: str, cheating: Cheating) -> float:
    return next(row["median"] for row in cheated_jobs(name, CASES[name], cheating, 40) if row["metric"] == "profit")


@pytest.mark.parametrize("name", ["8x5", "32x12"])
def test_validators_compute_what_the_plan_says_and_one_of_them_deters(name: str) -> None:
    figures = {row["metric"]: row["median"] for row in honest_jobs(name, CASES[name], runs=3)}
    assert figures["overhead"] == pytest.approx(figures["planned overhead"], rel=0.2)
    assert figures["overhead"] <= 0.2 and figures["waiting"] <= 0.1 and figures["fee"] >= figures["planned overhead"]
    assert profit(name, Cheating.SKIPS) < 0 and profit(name, Cheating.RACES) < 0


def test_without_a_limit_on_its_exposure_a_cheat_outruns_the_replay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deterrence, "EXPOSURE_SHARE", 1000)
    assert profit("8x5", Cheating.RACES) > 0
    monkeypatch.setattr(backlog, "PACED_SHARE", 1000)  # the other limit, which is meant for many identities
    assert profit("8x5", Cheating.RACES) > 5
