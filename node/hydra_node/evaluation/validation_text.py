"""A job's baseline, validation curve and assessment in words, for the terminal, the model card and the dashboard."""

from hydra_node.evaluation.curve import PATIENCE, CurvePoint, ValidationCurve
from hydra_node.evaluation.metrics import Estimate, Metric, Verdict
from hydra_node.evaluation.pair_text import describe_pairs
from hydra_node.evaluation.results import Assessment, Baseline, Decoding, Slice, WordScore
from hydra_node.events import Validated
from hydra_node.system.terminal import pluralize, preview_text

NO_IMPROVEMENT = f"because {PATIENCE} checkpoints in a row brought no improvement"
ONE_ANSWER = "gives the same answer for every row"
_EXAMPLE_CHARACTERS = 160
_NAME_CHARACTERS = 40
_LISTED_SPEAKERS = 10
_STILL_LEARNING = 0.9  # the last loss over the one before, although the learning rate was nearly zero by then
_VERDICTS = {
    Verdict.BETTER: "is better than",
    Verdict.WORSE: "is worse than",
    Verdict.WITHIN_CHANCE: "cannot be told apart from",
}


def describe_baseline(baseline: Baseline) -> str:
    """Return the baseline and its score, such as "character n-grams, accuracy 75.0% (69% to 80%) on 300 rows"."""
    text = f"{baseline.method}, {baseline.metric} {baseline.score.format(baseline.metric)}"
    return f"{text}; it {ONE_ANSWER}" if baseline.has_failed else text


def warn_of_strong_baseline(baseline: Baseline, *, is_paid: bool) -> str:
    """Return a warning for a job's plan if training is unlikely to beat the baseline, and otherwise "".

    That is so if the baseline makes no mistake, or if it is clearly better than the model from which training starts.
    """
    effort = "paying for training" if is_paid else "training"
    if baseline.metric is Metric.ACCURACY and baseline.score.value == 1:
        return f"warning: {effort} may gain nothing, since the baseline gets all {baseline.score.rows:,} rows right"
    start = baseline.untrained
    if start is None or start.verdict is not Verdict.WORSE or baseline.has_failed:
        return ""
    score = baseline.metric.format_value(baseline.score.value)  # the figure that the plan gives
    return (
        f"warning: {effort} may gain nothing: it has to catch up with the baseline, whose {baseline.metric} is {score}"
    )


def describe_point(curve: ValidationCurve, point: CurvePoint) -> str:
    """Return a checkpoint's results, such as "validation accuracy 91.2% (87.0% to 94.1%) on 250 rows, loss 0.3012"."""
    scored = curve.score_at(point)
    if scored is None:
        return "validation loss not finite"
    metric, score = scored
    text = f"validation {metric} {score.format(metric)}"
    return text if metric is Metric.LOSS else f"{text}, loss {point.loss:.4f}"


def validation_event(curve: ValidationCurve, point: CurvePoint, job: int | None) -> Validated:
    """Return the progress event with one checkpoint's validation score, and whether it is the best so far."""
    text = f"step {point.step:,}: {describe_point(curve, point)}"
    if curve.baseline:
        text += f" (baseline {curve.baseline.metric.format_value(curve.baseline.held_out.value)})"
    up_to_it = ValidationCurve(curve.points[: curve.points.index(point) + 1], criterion=curve.criterion)
    is_best = point == up_to_it.best
    if is_best and up_to_it.beats_start:
        text += ", the best so far"
    return Validated(text, point.step, curve.metrics_at(point), is_best, job=job)


def describe_results(curve: ValidationCurve, checkpoint: str, assessment: Assessment | None) -> list[str]:
    """Return the lines that tell the user how good the chosen `checkpoint` (a CID) is, and why it was chosen.

    The list is empty if nothing was measured.
    """
    point = curve.point_of(checkpoint)
    if assessment:
        lines = describe_assessment(assessment)
    elif point:
        before, after = (describe_point(curve, each) for each in (curve.points[0], point))
        lines = [f"before training: {before}", f"after training: {after}"]
    else:
        return []
    if point != curve.best or len(curve.points) < 2 or (assessment and assessment.exports_baseline):
        return lines
    assert point is not None
    if not curve.beats_start:
        lines.append("warning: no checkpoint beats the start; try a lower `lr`, fewer --epochs or more data")
    if not point.step:
        lines.append("training has diverged, so this is the model before its first step")
    else:
        checkpoints = pluralize(len(curve.points) - 1, "checkpoint")
        lines.append(f"step {point.step:,} has the best validation {curve.criterion} of {checkpoints}")
        earlier, last = (each.loss or 0.0 for each in curve.points[-2:])
        if point == curve.points[-1] and last < _STILL_LEARNING * earlier:
            lines.append("the loss was still falling at the end, so more --epochs would probably give a better model")
    return lines


def describe_assessment(assessment: Assessment) -> list[str]:
    """Return the lines that compare a trained model with its baseline: a conclusion, the scores and any warnings."""
    metric = assessment.metric
    baseline = assessment.baseline
    change = assessment.change
    voices = f" of {pluralize(assessment.speakers, 'speaker')} whom it has not heard" if assessment.speakers else ""
    lines = [describe_conclusion(assessment), f"trained model: {metric} {assessment.trained.format(metric)}{voices}"]
    reference = "baseline" if baseline else "untrained model"
    lines.append(f"{reference} on the same rows: {metric} {metric.format_value(change.reference.value)}")
    if assessment.voices:
        lines[1:] = _describe_voices(assessment.voices, voices)
    if assessment.pairs:
        lines += describe_pairs(assessment.pairs)
    if assessment.free_model:
        lines.append(f"the untrained model is {assessment.free_model}, as it is published")
    if assessment.decoding and not assessment.exports_baseline:
        lines += _describe_decoding(assessment.decoding)
    if baseline:
        lines.append(f"baseline, cross-validated: {describe_baseline(baseline)}")
    return lines + [f"warning: {each}" for each in assessment.caveats]


def _describe_decoding(decoding: Decoding) -> list[str]:
    show = Metric.CHARACTER_ERROR.format_value
    lines = [f"without its n-grams, as in a plain pipeline, the character error is {show(decoding.error_alone)}"]
    if decoding.error_with_written is not None:
        change = f"from {show(decoding.error_with_transcripts)} to {show(decoding.error_with_written)}"
        verb, end = ("take", "") if decoding.uses_written else ("would raise", ", so they are not used")
        lines.append(f"the written texts {verb} the character error {change}{end}")
    return lines


def describe_speech(characters: Estimate, words: WordScore | None) -> str:
    """Return a speech model's character and word error with their intervals, and on how many clips it has looped."""
    assert words is not None
    errors = {Metric.CHARACTER_ERROR: characters, Metric.WORD_ERROR: words.error}
    texts = [
        f"{metric} {metric.format_value(each.value)} ({each.format_interval(metric)})"
        for metric, each in errors.items()
    ]
    return f"{', '.join(texts)}; it repeats itself on {words.loops:,} of {pluralize(characters.rows, 'clip')}"


def _describe_voices(voices: list[Slice], origin: str) -> list[str]:
    """Return the report's lines on the errors of the trained and the untrained speech model, overall and by speaker.

    Args:
        voices: The results on all held-out clips, followed by those of each speaker.
        origin: Words to append to the first line, such as " of 3 speakers whom it has not heard". May be empty.
    """
    lines = []
    listed = voices[: 1 + _LISTED_SPEAKERS] if len(voices) > 2 else voices[:1]  # one speaker's clips are all clips
    for part in listed:
        assert part.change is not None
        name, clips = ("", origin) if part is voices[0] else (f"{preview_text(part.name, _NAME_CHARACTERS)}, ", "")
        lines.append(f"{name}trained model: {describe_speech(part.score, part.words)}{clips}")
        lines.append(f"{name}untrained model: {describe_speech(part.change.reference, part.reference_words)}")
    if len(voices) > 1 + _LISTED_SPEAKERS:
        lines.append(f"metrics.json has {pluralize(len(voices) - len(listed), 'further speaker')} with fewer errors")
    return lines


def describe_conclusion(assessment: Assessment) -> str:
    """Return one sentence on how the trained model compares with the baseline, and on which of them is exported."""
    baseline = assessment.baseline
    change = assessment.change
    remedy = "check the labels, or add rows of the rare answers"
    if assessment.has_failed and baseline and baseline.has_failed:
        return f"FAILED: the trained model {ONE_ANSWER}, and so does the baseline; {remedy}"
    reference = f"the baseline ({baseline.method})" if baseline else "the untrained model"
    text = f"the trained model {_VERDICTS[change.verdict]} {reference}: {change.format(assessment.metric)}"
    if assessment.metric is Metric.CHARACTER_ERROR:  # a negative difference would otherwise look like bad news
        text += " of character error"
    if assessment.has_failed:
        text = f"FAILED: the trained model {ONE_ANSWER}"
    if not assessment.prefers_baseline:
        return text
    has_lost = change.verdict is Verdict.WORSE or assessment.has_failed
    winner = "the baseline" if baseline else "the untrained model"
    text += f"; {winner} wins" if has_lost else f"; {winner} is the safer choice"
    return text + (", and is exported" if assessment.exports_baseline else ", but you get the model that you asked for")


def describe_examples(assessment: Assessment | None) -> list[str]:
    """Return lines with a few texts that the untrained and the trained model have written. They quote the data."""
    lines = []
    for number, example in enumerate(assessment.examples if assessment else (), 1):
        lines.append(f"example {number}:")
        texts = {"prompt": example.prompt} if example.prompt else {}
        texts |= {"data": example.truth, "untrained": example.untrained, "trained": example.trained}
        lines += [
            f"  {name + ':':<11}{preview_text(text.strip(), _EXAMPLE_CHARACTERS) or '(blank)'}"
            for name, text in texts.items()
        ]
    return lines


def markdown_table(curve: ValidationCurve, checkpoint: str) -> str:
    """Format a validation curve as a Markdown table with one row for each checkpoint, marking the CID `checkpoint`."""
    rows = ["| step | results |", "| --: | --- |"]
    for point in curve.points:
        step = f"**{point.step:,} (this model)**" if point.checkpoint == checkpoint else f"{point.step:,}"
        rows.append(f"| {step} | {describe_point(curve, point)} |")
    return "\n".join(rows)
