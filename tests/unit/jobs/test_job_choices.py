"""The quick and the overnight choice follow the computers that are ready."""

from dataclasses import replace

import msgspec

from harness.specs import UNKNOWN_DIGEST
from hydra_node.compute.spec import TrainingSpec
from hydra_node.events import Plan
from hydra_node.jobs.planning.choices import NIGHT_SECONDS, QUICK_SECONDS, quick_and_overnight
from hydra_node.models.recipe import Variant
from hydra_node.networks.computers import Computer, ComputerState

LAPTOP = Computer("Ann", False, ComputerState.READY, "", 4)
PAUSED = Computer("Bob", False, ComputerState.PAUSED, "on battery", 64)
TAB = Computer("Eve", True, ComputerState.READY, "", 4)


def speech_plan(clips: int) -> Plan:
    """Plan five passes over so many clips, of which one core computes one in two seconds."""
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
    )
    figures = {"train_samples": clips, "validation_samples": 1, "micro_batch": 1, "samples_per_s": 0.5}
    figures["core_speed"] = 1e10
    variants = [
        Variant(model="small", relative_cost=0.1, gigabytes=2, fits_tabs=True),
        Variant(is_quick=True, relative_cost=0.6, frozen_share=0.97, relative_passes=2, gigabytes=4),
        Variant(is_planned=True, frozen_share=0.3, gigabytes=4),
    ]
    figures["variants"] = msgspec.to_builtins(variants)
    return Plan("", spec=spec.to_dict(), first_gradient="", gradient_check={}, **figures)


def test_a_night_buys_as_many_passes_of_the_default_job_as_the_ready_computers_can_finish() -> None:
    plan = speech_plan(8000)
    quick, overnight = quick_and_overnight(plan, [LAPTOP, PAUSED, TAB])
    assert (quick.model, quick.quick, quick.epochs, quick.passes, quick.computers) == ("auto", True, None, 10, 1)
    assert (overnight.model, overnight.quick) == ("auto", False) and 2 <= overnight.passes < 10
    assert quick.seconds < overnight.seconds <= NIGHT_SECONDS
    assert quick_and_overnight(plan, [LAPTOP] * 4)[1].passes > overnight.passes


def test_tabs_get_no_model_that_may_not_fit_into_them() -> None:
    quick, overnight = quick_and_overnight(speech_plan(320), [TAB, TAB])
    assert (quick.model, quick.quick, quick.passes, quick.computers) == ("small", False, 5, 2)
    assert quick.seconds <= QUICK_SECONDS and (overnight.model, overnight.passes) == ("small", 10)


def test_a_job_makes_a_whole_pass_however_long_that_takes() -> None:
    for choice in quick_and_overnight(speech_plan(40_000), []):
        assert (choice.model, choice.quick, choice.passes, choice.computers) == ("auto", True, 1, 0)
        assert choice.seconds > 0.6 * 80_000


def test_the_time_follows_the_speeds_and_links_that_the_computers_have_measured() -> None:
    def seconds(**measured: float) -> int:
        return quick_and_overnight(speech_plan(2000), [replace(LAPTOP, **measured)] * 4)[0].seconds

    near = {"round_trip": 0.002, "uplink": 1e8}
    assert seconds() == seconds(speed=1e10)
    assert 3 < seconds(speed=1e9, **near) / seconds(speed=4e9, **near) < 4
    assert seconds(**near) < seconds(round_trip=0.05, uplink=2.5e6) < seconds(round_trip=0.05, uplink=1e5)


def test_the_organizers_computer_trains_alone_if_that_is_as_fast_and_the_job_is_not_short() -> None:
    def overnight(clips: int, speed: float):
        return quick_and_overnight(speech_plan(clips), [replace(LAPTOP, speed=speed)] * 4, own=LAPTOP)[1]

    assert (overnight(2000, 2e9).is_here, overnight(2000, 2e9).computers) == (True, 1)
    assert (overnight(2000, 2e10).is_here, overnight(2000, 2e10).computers) == (False, 4)
    assert not overnight(32, 2e9).is_here


def test_one_absurd_report_does_not_spoil_the_estimate() -> None:
    plan, others = speech_plan(2000), [LAPTOP] * 3
    absurd = replace(LAPTOP, speed=1e-310, uplink=1e-310)
    assert quick_and_overnight(plan, [*others, absurd])[0].seconds < 1.2 * quick_and_overnight(plan, others)[0].seconds
