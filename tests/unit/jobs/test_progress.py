"""A sponsor's progress lines."""

from dataclasses import replace

import pytest

from hydra_node import Computer, ComputerState
from hydra_node.chain.contracts.lifecycle import TRAINING, UNDER_APPEAL, WAITING_FOR_TRAINERS, Phase
from hydra_node.chain.rpc.clock import format_timestamp
from hydra_node.jobs.follow import JobProgress

ANN = Computer("Ann", False, ComputerState.PAUSED, "on battery", 4)
BOB = Computer("Bob", False, ComputerState.AWAY, "", 2)


def test_the_estimate_ignores_jitter_but_follows_a_slowdown() -> None:
    progress = JobProgress(steps=10)
    progress.observe(1, 1000)
    for done, timestamp, end in ((2, 1100, 1900), (3, 1215, 1900), (4, 1290, 1900), (5, 2000, 3250)):
        progress.observe(done, timestamp)
        expected = f"{done} of 10 steps done; training ends at about {format_timestamp(end)}"
        assert progress.describe(Phase(TRAINING), None) == expected


def test_pending_pay_has_one_line_and_then_one_time_unless_it_is_appealed() -> None:
    progress = JobProgress(steps=10)
    progress.observe(10, 1000)
    phases = (Phase("waiting for validators"), Phase("being audited"), Phase("result can be appealed", 1050))
    lines = {progress.describe(phase, None) for phase in phases}
    assert lines == {"10 of 10 steps done; validators are confirming the pay"}
    assert progress.describe(phases[-1], 1100).endswith(f"settled at {format_timestamp(1100)}")
    assert progress.describe(Phase(UNDER_APPEAL), 1100) == UNDER_APPEAL


def test_a_sponsor_without_trainers_learns_where_to_look() -> None:
    assert "volunteer status" in JobProgress(steps=10).describe(Phase(WAITING_FOR_TRAINERS), None)


def test_a_job_that_waits_for_tabs_names_the_button() -> None:
    progress = JobProgress(steps=10, takes_tabs=True, computers=[BOB])
    assert "Start computing" in progress.describe(Phase(WAITING_FOR_TRAINERS), None)


@pytest.mark.parametrize("phase", [WAITING_FOR_TRAINERS, TRAINING])
def test_a_job_without_computers_says_who_is_missing_and_why(phase: str) -> None:
    line = JobProgress(steps=10, computers=[BOB, ANN]).describe(Phase(phase), None)
    assert line == "waiting for computers: Ann is paused (on battery); Bob is away"


def test_a_job_that_advances_or_has_all_its_steps_waits_for_nobody() -> None:
    progress = JobProgress(steps=10, computers=[BOB, replace(ANN, state=ComputerState.TRAINING)])
    progress.observe(4, 1000)
    assert progress.describe(Phase(TRAINING), None) == "4 of 10 steps done; training"
    progress.computers = [BOB, ANN]
    progress.observe(10, 1100)
    assert "waiting for computers" not in progress.describe(Phase(TRAINING), None)


def test_a_whole_class_fits_in_a_line_and_those_who_paused_come_first() -> None:
    line = JobProgress(steps=10, computers=[*49 * [BOB], ANN]).describe(Phase(WAITING_FOR_TRAINERS), None)
    assert "Ann is paused" in line and line.endswith("and 44 more")
