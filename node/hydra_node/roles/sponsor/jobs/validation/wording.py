"""A validation curve in words, for the terminal and the model card."""

from collections.abc import Mapping

from hydra_node.events import Validated
from hydra_node.roles.sponsor.jobs.validation.curve import PATIENCE, Criterion, CurvePoint, ValidationCurve
from hydra_node.system.terminal import format_number, pluralize

NO_IMPROVEMENT = f"because {PATIENCE} checkpoints in a row brought no improvement"


def describe_metrics(measured: Mapping[str, float]) -> str:
    """Return one checkpoint's metrics in words, such as "validation loss 0.3012, accuracy 91.20% on 250 samples"."""
    figures = ", ".join(f"{name} {value}" for name, value in _figures(measured).items())
    return f"validation {figures} on {pluralize(int(measured['samples']), 'sample')}"


def _figures(measured: Mapping[str, float]) -> dict[str, str]:
    figures = {"loss": f"{measured['loss']:.4f}" if "loss" in measured else "not finite"}
    if "accuracy" in measured:
        figures["accuracy"] = f"{measured['accuracy']:.2%}"
    if "rmse" in measured:
        figures["root mean squared error"] = format_number(measured["rmse"])
    return figures


def announce(curve: ValidationCurve, point: CurvePoint, job: int | None) -> Validated:
    """Return the event for one point of a curve."""
    measured = curve.metrics_at(point)
    text = f"step {point.step:,}: {describe_metrics(measured)}"
    if curve.baseline:
        text += f" (baseline {curve.baseline.metric.show(curve.baseline.baseline)})"
    up_to_it = ValidationCurve(curve.points[: curve.points.index(point) + 1], criterion=curve.criterion)
    is_best = point == up_to_it.best
    if is_best and point.step and curve.criterion is not Criterion.LATEST:
        text += ", the best so far"
    return Validated(text, point.step, measured, is_best, job=job)


def describe_results(curve: ValidationCurve, checkpoint: str) -> list[str]:
    """Return lines that set a checkpoint beside the untrained model and the baseline; none if it was not measured."""
    point = curve.point_of(checkpoint)
    if point is None:
        return []
    start, *trained = curve.points
    lines = [
        f"before training: {describe_metrics(curve.metrics_at(start))}",
        f"after training: {describe_metrics(curve.metrics_at(point))}",
    ]
    if curve.baseline and point.loss is not None:
        lines.append(curve.baseline.compare(curve.metrics_at(point)))
    if point != curve.best or not trained:
        return lines
    if not curve.beats_start:
        lines.append("warning: no checkpoint beats the start; try a lower `lr`, fewer --epochs or more data")
    if point == start:
        lines.append("training has diverged, so this is the model before its first step")
    elif curve.criterion is Criterion.LATEST:
        lines.append("this is the latest checkpoint, since the validation split is not balanced like the training")
    else:
        lines.append(
            f"step {point.step:,} has the best validation {curve.criterion} of {pluralize(len(trained), 'checkpoint')}"
        )
    return lines


def markdown_table(curve: ValidationCurve, checkpoint: str) -> str:
    """Return a row for each point of a curve that has any. The row of `checkpoint` is marked."""
    names = list(_figures(curve.metrics_at(curve.points[0])))
    rows = [["step", *names], ["--:"] * (1 + len(names))]
    for point in curve.points:
        step = f"**{point.step:,} (this model)**" if point.checkpoint == checkpoint else f"{point.step:,}"
        figures = _figures(curve.metrics_at(point))
        rows.append([step, *(figures.get(name, "") for name in names)])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)
