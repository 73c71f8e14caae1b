"""Format a model's results on a test set as text and tables, for the terminal and for the model card."""

from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from hydra_node.datasets.exporting.card import markdown_cell
from hydra_node.evaluation.metrics import Metric, Verdict
from hydra_node.evaluation.pair_text import describe_pairs
from hydra_node.evaluation.results import MIN_ROWS, Outcome, Slice, SliceKind
from hydra_node.evaluation.validation_text import ONE_ANSWER, describe_speech

_LISTED = {SliceKind.CLASS: 100, SliceKind.GROUP: 100, SliceKind.SUBGROUP: 40}
_NAMED_CHANGES = 5


class Section(NamedTuple):
    """One table in the report on a test set: the classes, groups or subgroups shown, and how many are `omitted`."""

    kind: SliceKind
    slices: list[Slice]
    omitted: int


def sections(outcome: Outcome) -> list[Section]:
    """Divide a model's test results into tables of classes, groups and subgroups, each with its weakest slices first.

    If a table would be too long, the slices with few rows are omitted first, and then those with the best scores.
    """
    found = []
    for kind, limit in _LISTED.items():
        slices = [each for each in outcome.slices if each.kind is kind]
        by_interest = sorted(slices, key=lambda each: (not _has(each, Verdict.WORSE), each.rows < MIN_ROWS))
        shown = set(by_interest[:limit])
        if slices:
            found.append(Section(kind, [each for each in slices if each in shown], len(slices) - len(shown)))
    return found


def headline(outcome: Outcome) -> str:
    """Return the first lines of a report on a test set: the model's overall scores, and any warnings."""
    return "\n".join(map(_headline, _parts(outcome)))


def _parts(outcome: Outcome) -> list[Outcome]:
    """Return the results for each metric. Those of a language model's answers come last, as the conclusion."""
    return [outcome, outcome.answers] if outcome.answers else [outcome]


def _headline(outcome: Outcome) -> str:
    overall = f"{outcome.model} on {outcome.test}: {outcome.metric} {outcome.overall.score.format(outcome.metric)}"
    if outcome.overall.words:
        overall = f"{outcome.model} on {outcome.test}: {describe_speech(outcome.overall.score, outcome.overall.words)}"
    if outcome.has_failed:
        overall += f"\nFAILED: {outcome.model} {ONE_ANSWER}"
    return "\n".join([overall, *(f"warning: {each}" for each in outcome.warnings)])


def format_for_terminal(outcome: Outcome) -> str:
    """Format a model's results on a test set as plain text: the overall score, tables by group, and findings."""
    return "\n\n".join(map(_for_terminal, _parts(outcome)))


def _for_terminal(outcome: Outcome) -> str:
    tables = [_cells(outcome, section) for section in sections(outcome)]
    widths = [max(map(len, column)) for column in zip(*(row for table in tables for row in table), strict=True)]
    aligned = ["\n".join(_align(row, widths) for row in table) for table in tables]
    return "\n\n".join([_headline(outcome), *aligned, "\n".join(_findings(outcome))]).strip()


def format_for_card(outcome: Outcome | None) -> str:
    """Format a model's results on a test set as a Markdown section of its model card, or return "" without results.

    A card is handed on, so it omits groups and subgroups of fewer than `MIN_ROWS` rows, which describe single people.
    """
    if outcome is None:
        return ""
    lines = ["", "## Results by group", "Measured on a test set that is not part of the job, with 95% intervals."]
    return "\n".join([*lines, *(line for part in _parts(outcome) for line in _for_card(part))]) + "\n"


def _for_card(outcome: Outcome) -> list[str]:
    public = [each for each in outcome.slices if each.kind is SliceKind.CLASS or each.rows >= MIN_ROWS]
    hidden = len(outcome.slices) - len(public)
    outcome = replace(outcome, slices=public)
    lines = [""]
    lines += [
        f"- {markdown_cell(each, limit=None)}" for each in (*_headline(outcome).splitlines(), *_findings(outcome))
    ]
    for section in sections(outcome):
        header, *rows = _cells(outcome, section)
        lines.append("")
        lines += [f"| {' | '.join(map(markdown_cell, row))} |" for row in (header, ["---"] * len(header), *rows)]
    if hidden:
        lines += ["", f"Groups left out for privacy: {hidden:,} with fewer than {MIN_ROWS} rows."]
    return lines


def _findings(outcome: Outcome) -> list[str]:
    lines = describe_pairs(outcome.pairs) if outcome.pairs else []
    for kind in _LISTED:
        large = [each for each in outcome.slices if each.kind is kind and each.rows >= MIN_ROWS]
        if large:
            lines.append(
                f"worst {kind} with {MIN_ROWS}+ rows: {large[0].name}: {large[0].score.format(outcome.metric)}"
            )
    change = outcome.overall.change
    if change and outcome.overall.reference_words:
        lines.append(f"{outcome.reference}: {describe_speech(change.reference, outcome.overall.reference_words)}")
    if change:
        lines.append(f"all rows, compared with {outcome.reference}: {change.format(outcome.metric)}, {change.verdict}")
    if change and outcome.slices:
        lines += [f"{verdict}: {_changed(outcome, verdict)}" for verdict in (Verdict.BETTER, Verdict.WORSE)]
    return lines


def _changed(outcome: Outcome, verdict: Verdict) -> str:
    sizes = {each.name: abs(each.change.difference) for each in outcome.slices if each.change and _has(each, verdict)}
    names = sorted(sizes, key=lambda name: -sizes[name])[:_NAMED_CHANGES]
    if len(sizes) > len(names):
        names.append(f"and {len(sizes) - len(names):,} more")
    return "; ".join(names) or "no class or group, beyond chance"


def _has(part: Slice, verdict: Verdict) -> bool:
    return part.change is not None and part.change.verdict is verdict


def _cells(outcome: Outcome, section: Section) -> list[list[str]]:
    """Return the header and the rows of a table."""
    metric = outcome.metric
    header = [section.kind, "rows", metric, "95% interval"]
    if outcome.overall.words:
        header += [Metric.WORD_ERROR, "95% interval", "loops"]
    if outcome.reference:
        header += [outcome.reference, "change", "verdict"]
    if outcome.overall.reference_words:
        header.append(f"its {Metric.WORD_ERROR}")
    table = [header]
    for each in section.slices:
        row = [each.name, f"{each.rows:,}", metric.format_value(each.score.value), each.score.format_interval(metric)]
        if each.words:
            words = each.words
            row += [metric.format_value(words.error.value), words.error.format_interval(metric), f"{words.loops:,}"]
        if each.change:
            change = each.change
            row += [
                metric.format_value(change.reference.value),
                metric.format_difference(change.difference),
                change.verdict,
            ]
        if each.reference_words:
            row.append(metric.format_value(each.reference_words.error.value))
        table.append(row)
    if section.omitted:
        table.append([f"and {section.omitted:,} more (see --json)", *[""] * (len(header) - 1)])
    return table


def _align(row: Sequence[str], widths: Sequence[int]) -> str:
    name, *figures = row
    return "  ".join([name.ljust(widths[0]), *map(str.rjust, figures, widths[1:], strict=False)]).rstrip()
