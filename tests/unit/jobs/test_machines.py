"""A job is planned for the machines that will train it, and not for the sponsor's."""

from dataclasses import replace

import pytest
from msgspec import structs

from hydra_node.jobs.planning.choices import quick_and_overnight
from hydra_node.jobs.planning.machines import MachineKind, card_speedup
from hydra_node.models.options import TrainingOptions
from hydra_node.networks.computers import ComputerState
from hydra_node.protocol.jobs.estimate import outlasts_job
from tests.support.validator.members import timing_of
from tests.unit.jobs.test_job_choices import LAPTOP, speech_plan


def gaming_pc(card, speed, memory=16):
    return replace(LAPTOP, memory=memory, card=card, card_speed=speed)


def test_a_named_card_comes_in_a_larger_computer_unless_the_sponsor_names_that_too():
    assert MachineKind.choose(TrainingOptions()) == MachineKind(8)
    assert MachineKind.choose(TrainingOptions(card=8)) == MachineKind(16, 8, 8e12)
    assert MachineKind.choose(TrainingOptions(card=8, memory=12)).memory == 12


@pytest.mark.parametrize(
    ("computers", "expected"),
    [
        ([LAPTOP], MachineKind(8)),
        ([LAPTOP, gaming_pc(2, 1e12)], MachineKind(8)),
        ([replace(gaming_pc(8, 5e12), state=ComputerState.AWAY)], MachineKind(8)),
        ([gaming_pc(6, 2e12, 8), gaming_pc(12, 9e12, 32)], MachineKind(32, 12, 9e12, is_measured=True)),
        ([*[gaming_pc(8, 5e12)] * 4, gaming_pc(24, 15e12, 64)], MachineKind(16, 8, 5e12, is_measured=True)),
        ([*[gaming_pc(12, 9e12)] * 2, gaming_pc(6, 1e17)], MachineKind(16, 12, 9e12, is_measured=True)),
        ([gaming_pc(8, 1e17)], MachineKind(16, 8, 8e13, is_measured=True)),
    ],
)
def test_a_hosted_job_fits_the_larger_half_of_the_cards(computers, expected):
    assert MachineKind.choose(TrainingOptions(), computers) == expected
    assert MachineKind.choose(TrainingOptions(card=0), computers) == MachineKind(8)


def test_a_card_speeds_up_a_large_model_and_leaves_a_tiny_one_to_the_cpu():
    assert card_speedup(8e12, 4e10, micro_batch_seconds=400) == pytest.approx(100, rel=0.01)
    assert card_speedup(8e12, 4e10, micro_batch_seconds=0.001) == 1


def test_only_a_card_that_the_job_fits_shortens_the_time_on_the_organizers_page():
    def seconds(planned_card, computer):
        _, overnight = quick_and_overnight(structs.replace(speech_plan(800), card=planned_card), [computer])
        return overnight.seconds / overnight.passes

    on_laptop = seconds(8, LAPTOP)
    assert seconds(8, gaming_pc(8, 8e12)) < on_laptop / 2
    assert seconds(8, gaming_pc(6, 8e12)) == seconds(0, gaming_pc(8, 8e12)) == on_laptop


def test_a_validator_with_a_card_waits_for_trainers_as_long_as_one_without():
    assert (
        timing_of(samples_per_s=50, cpu_samples_per_s=0.1).stall_seconds()
        == timing_of(samples_per_s=0.1).stall_seconds()
    )


def test_a_validator_declines_only_long_audits_that_outlast_the_job():
    assert outlasts_job(10 * 86_400, duration=2 * 86_400)
    assert not outlasts_job(86_400, duration=2 * 86_400)
    assert not outlasts_job(600, duration=60)
