"""Which checkpoint a sponsor gets, which ones its machine keeps, and when a job is stopped."""

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

import pytest

from hydra_node.chain.bindings.structs import Certificate
from hydra_node.compute.engine.state import InvalidStateError, TrainState
from hydra_node.errors import InvalidOptionError
from hydra_node.evaluation.curve import (
    Criterion,
    CurvePoint,
    ValidationCurve,
    checkpoint_spacing,
    scored_samples,
    steps_to_drop,
)
from hydra_node.evaluation.metrics import Metric, Prediction
from hydra_node.evaluation.statistics import estimate
from hydra_node.evaluation.validation_text import describe_results
from hydra_node.jobs.checkpoints import tracker
from hydra_node.jobs.checkpoints.choice import choose_step
from hydra_node.jobs.checkpoints.folder import RunFolder, RunTask
from hydra_node.jobs.checkpoints.tracker import ends_soon, should_cancel, steps_to_try
from hydra_node.jobs.follow import ModelExporter
from hydra_node.protocol.jobs.certified_head import Certification, CertifiedHead
from hydra_node.runner.checkpoints import KeptCheckpoints
from tests.support.training.programs import digits_program, digits_spec


def curve_of(losses, accuracies=None, criterion=Criterion.LOSS) -> ValidationCurve:
    pairs = zip(losses, accuracies or [None] * len(losses), strict=True)
    points = (CurvePoint(10 * index, f"cid-{10 * index}", *pair) for index, pair in enumerate(pairs))
    return ValidationCurve(tuple(points), 100, criterion)


@pytest.mark.parametrize(("criterion", "step"), [(Criterion.LOSS, 10), (Criterion.ACCURACY, 20)])
def test_the_best_checkpoint_follows_the_criterion_and_has_never_diverged(criterion, step):
    assert curve_of([2, 0.5, 0.6, 0.7, None], [0.1, 0.8, 0.9, 0.9, 1], criterion).best.step == step


@pytest.mark.parametrize(
    ("losses", "accuracies", "stops"),
    [
        ([9, 1, 2, 3, 4], None, True),
        ([9, 1, None, None, None], None, True),
        ([9, 1, 2, 3], None, False),
        ([1, 5, 4, 3, 2], None, False),  # recovering from a dip after a fitted start
        ([9, 1, 2, 3, 4], [0, 0.5, 0.5, 0.6, 0.5], False),
        ([9, 4, 3, 2, 1], [0, 0.5, 0.5, 0.5, 0.5], False),
    ],
)
def test_a_run_stops_only_when_nothing_improves(losses, accuracies, stops):
    assert curve_of(losses, accuracies, Criterion.ACCURACY).has_plateaued == stops


@pytest.mark.parametrize(
    ("recent", "stops"),
    [
        ([(0.345, 0.0), (0.009, 0.0), (0.215, 0.0)], False),  # one or two of the rows make each loss
        ([(0.3, 0.2), (0.4, 0.3), (0.06, 0.0)], False),
        ([(0.06, 0.03), (0.07, 0.04), (0.08, 0.04)], True),  # a slow rise stays within wide intervals
        ([(0.3, 0.2), (0.4, 0.3), (0.5, 0.4)], True),
        ([(0.3, 0.2), (None, None), (None, None)], True),
    ],
)
def test_a_loss_stops_a_run_unless_it_comes_from_a_row_or_two(recent, stops):
    figures = [(3.3, 2.8), (0.08, 0.0), (0.05, 0.02), *recent]
    points = [CurvePoint(7 * n, str(n), loss, low=low) for n, (loss, low) in enumerate(figures)]
    assert ValidationCurve(tuple(points), 24).has_plateaued == stops


def test_the_interval_of_a_loss_goes_below_zero_only_if_a_loss_does():
    losses = [Prediction(each, 1) for each in (0.001, 0.002, 0.001, 8.0)]
    assert estimate(Metric.LOSS, losses).low == 0
    assert estimate(Metric.LOSS, [*losses, Prediction(-1.0, 1)]).low < 0


@pytest.mark.parametrize(("certified", "cancels"), [(70, True), (80, False), (100, False)])
def test_a_job_is_not_canceled_if_that_would_only_delay_its_refund(certified, cancels):
    head = CertifiedHead(certifications=(Certification(1, 0, Certificate(certified, b"", b"", ""), 1),))
    assert should_cancel(curve_of([9, 1, 2, 3, 4]), head, steps=100, segment=10) == cancels


@pytest.mark.parametrize(("seconds", "notice", "finishes"), [(10, 360, True), (100, 86_400, False), (10, 5, False)])
def test_a_job_with_seconds_to_go_is_left_to_finish(seconds, notice, finishes):
    assert ends_soon([(10, 0), (30, 1), (50, seconds)], steps=100, notice_seconds=notice) == finishes


def test_an_export_takes_the_best_step_even_if_its_checkpoint_is_gone():
    curve = curve_of([9, 1, 2, 3])
    assert choose_step(curve, [0, 10, 20, 30, 40]) == 10
    assert choose_step(curve, [0, 20, 30]) == 10  # which has to be recomputed
    assert choose_step(curve, [0, 10, 30], wanted=30) == 30
    assert choose_step(curve_of([9]), [0, 10, 20]) == 20
    with pytest.raises(InvalidOptionError, match="one of 0, 10"):
        choose_step(curve, [0, 10], wanted=5)


def test_the_start_is_exported_only_if_training_has_diverged():
    worse = curve_of([1, 3, 2])
    assert worse.best.step == 20 and "no checkpoint beats the start" in str(describe_results(worse, "cid-20", None))
    assert "before its first step" in describe_results(curve_of([1, None]), "cid-0", None)[-1]


def test_measuring_takes_a_small_part_of_a_short_run():
    spec = digits_spec(steps=100, global_batch=32)
    assert checkpoint_spacing(spec, 100, stops_early=False) == 10
    assert checkpoint_spacing(spec, 2000, stops_early=False) == 100
    assert checkpoint_spacing(spec, 2000, stops_early=True) == 10


@pytest.mark.parametrize(("trained", "writes_text"), [(1700, True), (30_000, False)])
def test_eleven_points_cost_little_of_the_training(trained: int, writes_text: bool):
    scored = scored_samples(digits_spec(steps=100, global_batch=trained // 100), writes_text=writes_text)
    assert 0.05 < 11 * scored / 3 / trained <= 0.06


def test_a_small_classifier_keeps_enough_rows_to_choose_a_checkpoint():
    assert scored_samples(digits_spec(steps=50, global_batch=32), writes_text=False) == 200


def test_kept_checkpoints_stay_spread():
    assert steps_to_drop(range(10, 90, 10), [], 4) == [10, 30, 50, 70]


def test_no_claim_of_a_validator_leads_past_the_certified_steps():
    for interval in (5, 16):
        assert max(steps_to_try(10, 25, [5, 16, 26, 10**9], spacing=10, interval=interval)) == 25


def test_the_limit_spares_the_best_and_the_unmeasured_and_damage_is_noticed(tmp_path: Path):
    program = digits_program()
    folder = RunFolder(KeptCheckpoints(tmp_path))
    state = TrainState.initial(program)
    for step in range(10, 60, 10):
        state.step = step
        folder.checkpoints.add(state)
    folder.save_curve(curve_of([9, 2, 1, None]))
    folder.prune(digits_spec(validation_split=0.1), capacity=2)
    assert folder.checkpoints.steps() == [20, 40, 50]

    assert (folder.checkpoints.read_parameters(program, 20) == state.parameters).all()
    file = folder.checkpoints.path(20)
    file.write_bytes(file.read_bytes()[:-1] + b"\x01")
    with pytest.raises(InvalidStateError, match="damaged"):
        folder.checkpoints.read_parameters(program, 20)


async def test_two_followers_take_turns(tmp_path: Path):
    order = []

    async def work() -> None:
        async with RunFolder(KeptCheckpoints(tmp_path)).lock(RunTask.STOPPING):
            order.append("in")
            await asyncio.to_thread(order.append, "out")

    await asyncio.gather(work(), work())
    assert order == ["in", "out", "in", "out"]


def test_neighboring_steps_do_not_count_as_two_checkpoints():
    assert [tracker.next_due(latest, 100) for latest in (0, 100, 116, 199)] == [100, 200, 200, 300]


async def test_a_validator_that_stalls_an_old_state_cannot_freeze_the_curve(tmp_path: Path, monkeypatch):
    state = TrainState.initial(digits_program())
    state.step = 300

    async def download(_head, step, _is_wanted):
        if step != state.step:
            await asyncio.Event().wait()
        return state

    fetcher = tracker.CheckpointFetcher(MagicMock(), MagicMock(), 1, digits_spec(steps=1000), KeptCheckpoints(tmp_path))
    monkeypatch.setattr(fetcher, "_download", download)
    monkeypatch.setattr(fetcher, "_ask_for_saved_steps", AsyncMock(return_value={100, 101, 102}))
    monkeypatch.setattr(fetcher, "_transfer_seconds", lambda: 0.01)
    head = CertifiedHead(certifications=(Certification(1, 0, Certificate(300, b"", b"", ""), 1),))
    for _ in range(2):
        await fetcher.fetch_next(head, 100, is_over=False)
    assert fetcher.kept.steps() == [300]


async def test_a_failed_early_export_is_repeated_at_the_end(monkeypatch):
    exporter = ModelExporter(MagicMock())
    monkeypatch.setattr(exporter, "_export", attempts := AsyncMock(side_effect=[OSError("no room"), None]))
    seen = []
    await exporter.export_early(MagicMock(), 1, seen.append)
    await exporter.conclude(MagicMock(), 1, seen.append)
    assert attempts.await_count == 2 and "no room" in seen[0].message


@pytest.mark.parametrize(
    ("losses", "advises"), [([2, 0.17, 0.14], True), ([2, 0.17, 0.165], False), ([2, 1, 3], False)]
)
def test_more_passes_are_suggested_only_while_the_loss_still_falls(losses, advises):
    curve = curve_of(losses)
    assert ("more --epochs" in str(describe_results(curve, curve.best.checkpoint, None))) == advises
