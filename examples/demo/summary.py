"""The last screen of the main demo: who earned what and why, and what became of the model."""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.text import Text

from examples.demo.checks import Report
from examples.demo.digits import TEST
from examples.demo.participants import Part
from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.system.terminal import pluralize

COLUMNS = 100
_MAX_FAILURES = 4
_PAY = "{:<13} {:<12} {:>7}  {}"
_ACCURACY = "{:<52} {:>7} {:>11}"
_GROUPS = {"overall": "all digits", "common": "0 to 7", "rare": "8 and 9, of which it had two examples each"}


def print_report(console: Console, report: Report, path: Path) -> None:
    """Print the pay, the verdict of the checks and, if they have passed, the gain and how to run the model."""
    lines = ["", *_pay(report), ""]
    failed = [f"FAILED: {check['name']}: {check['detail']}" for check in report["checks"] if not check["passed"]]
    if failed:
        lines += [*failed[:_MAX_FAILURES], f"{pluralize(len(failed), 'check')} FAILED: {path}"]
    else:
        lines.append(f"After {report['wall_s']:.0f} s, the accounts balance and every check passed: {path}")
        lines += ["", *_accuracy(report["before"], report["after"])]
        lines += ["", "To have the new model read ten of them, from 0 to 9, run:", f"  {report['command']}"]
    for line in lines:
        text = Text(line.replace("\n", " "), style="bold red" if "FAILED" in line else "")
        if line in failed:
            text.truncate(COLUMNS, overflow="ellipsis")
        console.print(text, soft_wrap=True)


def _pay(report: Report) -> Iterator[str]:
    yield _PAY.format("Who", "Role", "HYDRA", "Why")
    reasons = {Part.CONTRIBUTOR: _contributed, Part.TRAINER: _trained, Part.VALIDATOR: _validated}
    for part, explain in reasons.items():
        for name, facts in report.get(f"{part}s", {}).items():
            gain = facts["paid_wei"] - facts.get("slashed_wei", 0)
            yield _PAY.format(name, part, _tokens(gain), explain(facts))


def _tokens(wei: int) -> str:
    return f"{wei / HYDRA_TOKEN.unit:.2f}"


def _contributed(facts: Mapping[str, Any]) -> str:
    if not facts["accepted"]:
        return f"all images rejected: {facts['rejections']}"
    text = f"{facts['accepted']} of {facts['items']} images accepted"
    return f"{text}, with a bonus as an invited partner" if facts["invited"] else text


def _trained(facts: Mapping[str, Any]) -> str:
    if facts["slashed_wei"]:
        return f"forged a step and lost the stake; got {_tokens(facts['paid_wei'])} for honest steps"
    text = f"trained on {facts['samples']:,} samples"
    return f"{text}, before and after a crash" if facts["steps_after_restart"] else text


def _validated(facts: Mapping[str, Any]) -> str:
    if facts["convictions"]:
        return "checked the work, and was the first to report the forgery"
    if facts["reveals"]:
        return "checked the work"
    if facts["copied"]:
        return "checked nothing, and could not open the sealed votes it copied"
    return "cast no vote in time"


def _accuracy(before: Mapping[str, Any], after: Mapping[str, Any]) -> Iterator[str]:
    yield _ACCURACY.format(f"Accuracy on {sum(TEST.values())} images that nobody trained on", "Alone", "With Hydra")
    for group, label in _GROUPS.items():
        yield _ACCURACY.format(label, f"{before[group]:.0%}", f"{after[group]:.0%}")
