"""One page of all results: `python -m benchmarks.report build/bench-*.json [--out docs]`.

Writes `benchmarks.md`, with a table and a plot (SVG) for each benchmark. Numbers are rounded to four digits.
"""

import argparse
import json
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.result import Row

FIGURES = ("min", "median", "max")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("reports", type=Path, nargs="+", help="what the benchmarks wrote with --json")
    parser.add_argument("--out", type=Path, default=Path("docs/reference"), help="the folder of benchmarks.md")
    options = parser.parse_args()
    reports = sorted((json.loads(path.read_text(encoding="utf-8")) for path in options.reports), key=_name)
    plots = options.out / "benchmarks"
    plots.mkdir(parents=True, exist_ok=True)
    for report in reports:
        plot(report, plots / f"{_name(report)}.svg")
    (options.out / "benchmarks.md").write_text(page(reports), encoding="utf-8")
    print(f"{len(reports)} benchmarks are in {options.out / 'benchmarks.md'}")


def page(reports: Sequence[dict[str, Any]]) -> str:
    """The Markdown text: what was measured on which machine."""
    lines = ["# Benchmarks", "", "Made by `make bench`; what each program measures, and what not, stands at its head."]
    for report in reports:
        name = _name(report)
        machine = ", ".join(f"{key} {value}" for key, value in report["machine"].items())
        versions = ", ".join(f"{key} {value}" for key, value in report["versions"].items())
        lines += [
            "",
            f"## {name}",
            "",
            f"`python -m benchmarks.{name}` on {report['date']}; {machine}; {versions}.",
            "",
        ]
        for contender, reason in report.get("absent", {}).items():
            lines += [f"Absent: {contender} ({reason}).", ""]
        lines += ["| case | contender | metric | min | median | max | n |", "|---|---|---|---|---|---|---|"]
        lines += [_line(row) for row in report["rows"]]
        lines += ["", f"![{name}](benchmarks/{name}.svg)"]
    return "\n".join(lines) + "\n"


def plot(report: dict[str, Any], path: Path) -> None:
    """Medians as bars with a line from minimum to maximum, one panel a metric."""
    import matplotlib

    matplotlib.use("svg")
    matplotlib.rcParams["svg.fonttype"] = "none"  # text, not outlines: a tenth of the size
    # So the same figures give the same file.
    matplotlib.rcParams["svg.hashsalt"] = _name(report)
    from matplotlib import pyplot

    panels: dict[str, list[Row]] = defaultdict(list)
    for row in report["rows"]:
        panels[_with_unit(row)].append(row)
    heights = [len(rows) for rows in panels.values()]
    figure, axes = pyplot.subplots(
        len(panels), squeeze=False, figsize=(9, 0.9 * len(panels) + 0.22 * sum(heights)), height_ratios=heights
    )
    for axis, (metric, rows) in zip(axes[:, 0], panels.items(), strict=True):
        medians = [row["median"] for row in rows]
        spread = [[row["median"] - row["min"] for row in rows], [row["max"] - row["median"] for row in rows]]
        names = [f"{row['case']}, {row['contender']}" for row in rows]
        colours = {name: f"C{place}" for place, name in enumerate(dict.fromkeys(row["contender"] for row in rows))}
        axis.barh(range(len(rows)), medians, xerr=spread, color=[colours[row["contender"]] for row in rows])
        axis.set_yticks(range(len(rows)), names, fontsize=7)
        axis.set_xlabel(metric, fontsize=8)
        axis.tick_params(axis="x", labelsize=7)
        axis.invert_yaxis()
    figure.tight_layout()
    figure.savefig(path, metadata={"Date": None})
    pyplot.close(figure)


def _line(row: Row) -> str:
    figures = " | ".join(f"{row[key]:.4g}" for key in FIGURES)
    return f"| {row['case']} | {row['contender']} | {_with_unit(row)} | {figures} | {row['n']} |"


def _with_unit(row: Row) -> str:
    return f"{row['metric']}, {row['unit']}" if row["unit"] else str(row["metric"])


def _name(report: dict[str, Any]) -> str:
    return str(report["bench"])


if __name__ == "__main__":
    main()
