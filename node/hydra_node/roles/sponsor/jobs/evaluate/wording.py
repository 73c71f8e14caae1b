"""An outcome in words and tables, for the terminal and for the model card."""

from collections.abc import Sequence
from typing import NamedTuple

import tomlkit

from hydra_node.datasets.exporting import markdown_cell
from hydra_node.roles.sponsor.jobs.evaluate.results import (
    MIN_ROWS,
    BaselineComparison,
    Change,
    Estimate,
    Metric,
    Outcome,
    Slice,
    SliceKind,
)
from hydra_node.system import terminal

_LISTED = {SliceKind.CLASS: 100, SliceKind.GROUP: 100, SliceKind.SUBGROUP: 40}
_NAMED_CHANGES = 5


class Section(NamedTuple):
    """The `slices` of one kind that are shown to people, and how many more there are."""

    kind: SliceKind
    slices: list[Slice]
    omitted: int


def sections(outcome: Outcome) -> list[Section]:
    """Return the slices by kind, the weakest first. Of too many, the small and then the strong ones are omitted."""
    found = []
    for kind, limit in _LISTED.items():
        slices = [each for each in outcome.slices if each.kind is kind]
        by_interest = sorted(slices, key=lambda each: (not _has(each, BaselineComparison.WORSE), each.rows < MIN_ROWS))
        shown = set(by_interest[:limit])
        if slices:
            found.append(Section(kind, [each for each in slices if each in shown], len(slices) - len(shown)))
    return found


def job_options(outcome: Outcome) -> str:
    """Return the line of a job file that lets the model's weakest group count as much as the others, or ""."""
    return tomlkit.dumps({"balance-by": outcome.balance_by}).strip() if outcome.balance_by else ""


def campaign_options(outcome: Outcome) -> str:
    """Return the options of `campaign create` that ask for what the model is weakest at, or ""."""
    options = [["--want", want] for want in outcome.wants]
    if outcome.uncheckable:
        options.append(["--instructions", f"Most needed: {', '.join(outcome.uncheckable)}"])
    return " ".join(map(terminal.shell_command, options))


def headline(outcome: Outcome) -> str:
    """Return the overall score and any warnings."""
    subject = f"job {outcome.job}" if outcome.job else "the model"
    overall = f"{subject} on {outcome.test}: {outcome.metric} {_with_rows(outcome.metric, outcome.overall)}"
    return "\n".join([overall, *(f"warning: {each}" for each in outcome.warnings)])


def for_terminal(outcome: Outcome) -> str:
    """Return the whole outcome as plain text."""
    tables = [_cells(outcome, section) for section in sections(outcome)]
    widths = [max(map(len, column)) for column in zip(*(row for table in tables for row in table), strict=True)]
    findings = _findings(outcome)
    if outcome.balance_by:
        findings.append(
            f"if the training data has few such rows, first train again with this --file: {job_options(outcome)}"
        )
    options = campaign_options(outcome)
    if options:
        findings.append(f"for the next campaign: {options}")
    aligned = ["\n".join(_align(row, widths) for row in table) for table in tables]
    return "\n\n".join([headline(outcome), *aligned, "\n".join(findings)]).strip()


def for_card(outcome: Outcome | None) -> str:
    """Return a section of a model card in Markdown, which is empty if the model was not evaluated."""
    if outcome is None:
        return ""
    lines = ["", "## Results by group", "Measured on a test set that is not part of the job, with 95% intervals.", ""]
    lines += [f"- {markdown_cell(each, limit=None)}" for each in (*headline(outcome).splitlines(), *_findings(outcome))]
    for section in sections(outcome):
        header, *rows = _cells(outcome, section)
        lines.append("")
        lines += [f"| {' | '.join(map(markdown_cell, row))} |" for row in (header, ["---"] * len(header), *rows)]
    return "\n".join(lines) + "\n"


def _findings(outcome: Outcome) -> list[str]:
    lines = []
    for kind in _LISTED:
        large = [each for each in outcome.slices if each.kind is kind and each.rows >= MIN_ROWS]
        if large:
            lines.append(f"worst {kind} with {MIN_ROWS}+ rows: {large[0].name}: {_with_rows(outcome.metric, large[0])}")
    change = outcome.overall.change
    if change:
        difference = _difference(outcome.metric, change)
        lines.append(f"all rows, compared with job {outcome.baseline}: {difference}, {change.verdict}")
        lines += [
            f"{verdict}: {_changed(outcome, verdict)}"
            for verdict in (BaselineComparison.BETTER, BaselineComparison.WORSE)
        ]
    return lines


def _changed(outcome: Outcome, verdict: BaselineComparison) -> str:
    sizes = {each.name: abs(each.change.difference) for each in outcome.slices if each.change and _has(each, verdict)}
    names = sorted(sizes, key=lambda name: -sizes[name])[:_NAMED_CHANGES]
    if len(sizes) > len(names):
        names.append(f"and {len(sizes) - len(names):,} more")
    return "; ".join(names) or "no class or group, beyond chance"


def _has(part: Slice, verdict: BaselineComparison) -> bool:
    return part.change is not None and part.change.verdict is verdict


def _cells(outcome: Outcome, section: Section) -> list[list[str]]:
    """Return the header and the rows of a table."""
    metric = outcome.metric
    header = [section.kind, "rows", metric, "95% interval"]
    if outcome.baseline:
        header += [f"job {outcome.baseline}", "change", "verdict"]
    table = [header]
    for each in section.slices:
        row = [each.name, f"{each.rows:,}", _number(metric, each.score.value), _interval(metric, each.score)]
        if each.change:
            row += [_number(metric, each.change.baseline.value), _difference(metric, each.change), each.change.verdict]
        table.append(row)
    if section.omitted:
        table.append([f"and {section.omitted:,} more (see --json)", *[""] * (len(header) - 1)])
    return table


def _align(row: Sequence[str], widths: Sequence[int]) -> str:
    name, *figures = row
    return "  ".join([name.ljust(widths[0]), *map(str.rjust, figures, widths[1:])]).rstrip()


def _number(metric: Metric, value: float) -> str:
    return f"{value:.1%}" if metric.is_percentage else terminal.format_number(value)


def _interval(metric: Metric, score: Estimate) -> str:
    if score.low is None or score.high is None:
        return "no interval"
    return f"{_number(metric, score.low)} to {_number(metric, score.high)}"


def _with_rows(metric: Metric, part: Slice) -> str:
    return f"{_number(metric, part.score.value)} ({_interval(metric, part.score)}) on {part.rows:,} rows"


def _difference(metric: Metric, change: Change) -> str:
    if metric.is_percentage:
        return f"{100 * change.difference:+.1f} points"
    return terminal.format_number(change.difference, sign="+")
