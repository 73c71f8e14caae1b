"""The quick and the overnight choice follow the computers that are ready."""

from harness.specs import UNKNOWN_DIGEST
from hydra_node.compute.spec import TrainingSpec
from hydra_node.events import Plan
from hydra_node.roles.participant.computers import Computer, ComputerState
from hydra_node.roles.sponsor.job_choices import NIGHT_SECONDS, QUICK_SECONDS, quick_and_overnight

LAPTOP = Computer("Ann", False, ComputerState.READY, "", 4)
PAUSED = Computer("Bob", False, ComputerState.PAUSED, "on battery", 64)
TAB = Computer("Eve", True, ComputerState.READY, "", 4)


def speech_plan(clips: int) -> Plan:
    """Plan five passes over so many clips, of which one core computes two a second."""
    spec = TrainingSpec.make(
        dataset="d",
        program="p",
        parameters=1_000_000,
        first_gradient=UNKNOWN_DIGEST,
        optimizer={"name": "sgd", "lr": 1},
        global_batch=16,
        steps=5 * clips // 16,
        seed=0,
        seats=16,
        codec="int8",
        audit_rate=0.05,
        browsers=True,
    )
    figures = {"train_samples": clips, "validation_samples": 1, "micro_batch": 1, "samples_per_s": 2.0}
    larger = {"base": 2.5, "small": 9.0}
    return Plan("", spec=spec.to_dict(), first_gradient="", gradient_check={}, larger_models=larger, **figures)


def test_a_night_buys_the_largest_model_that_the_ready_computers_can_finish() -> None:
    plan = speech_plan(14_400)
    quick, overnight = quick_and_overnight(plan, [LAPTOP, PAUSED])
    assert (quick.model, quick.computers, overnight.model) == ("auto", 1, "base")
    assert 1 <= quick.passes < 5 and quick.epochs == quick.passes
    assert quick.seconds <= QUICK_SECONDS < overnight.seconds <= NIGHT_SECONDS
    assert quick_and_overnight(plan, [LAPTOP] * 4)[1].model == "small"


def test_tabs_get_no_model_that_may_not_fit_into_them() -> None:
    quick, overnight = quick_and_overnight(speech_plan(320), [TAB, TAB])
    assert (quick.epochs, quick.computers) == (None, 2), "a short job keeps the planned passes"
    assert (overnight.model, overnight.passes) == ("auto", 10)


def test_a_job_makes_a_whole_pass_however_long_that_takes() -> None:
    for choice in quick_and_overnight(speech_plan(160_000), []):
        assert (choice.model, choice.passes, choice.computers) == ("auto", 1, 0)
        assert choice.seconds > 80_000
