"""A language model's results on preference pairs in words, for the terminal, the model card and the dashboard."""

from hydra_node.evaluation.metrics import Estimate, Metric
from hydra_node.evaluation.results import PairReport
from hydra_node.system.terminal import pluralize, preview_text

_LISTED_GROUPS = 10
_NAME_CHARACTERS = 60
_NAME_START = "to see what DPO has changed, name the model from which it started first"
_MUCH_LONGER = 1.5  # times, which the answers to a few prompts hardly become by chance


def describe_pairs(report: PairReport) -> list[str]:
    """Return the lines that follow a model's accuracy on pairs: what that means, and what length alone would score."""
    show = Metric.ACCURACY.format_value
    if report.likelier_before:
        lines = [
            "accuracy is the share of the pairs that the model ranks as people did, by how much likelier each answer "
            "has become; without any change, it is 50%",
            f"the chosen answer is the likelier one, token for token, in {show(report.likelier.value)} of the pairs; "
            f"before, in {show(report.likelier_before.value)}",
        ]
    else:
        lines = [f"accuracy is the share of the pairs whose chosen answer is likelier, token for token; {_NAME_START}"]
    lines.append(f"always choosing the longer answer: accuracy {_format(report.longer)}")
    kinds = {"longer": report.where_longer_won, "shorter": report.where_shorter_won}
    lines += [f"where people chose the {name} answer: accuracy {_format(each)}" for name, each in kinds.items() if each]
    for group in report.groups[:_LISTED_GROUPS]:
        lines.append(f"{preview_text(group.name, _NAME_CHARACTERS)}: accuracy {_format(group.score)}")
    if further := report.groups[_LISTED_GROUPS:]:
        lines.append(f"metrics.json has {pluralize(len(further), 'further group')} with a higher accuracy")
    if written := report.written:
        lines.append(
            f"its answers to {pluralize(written.prompts, 'held-out prompt')} have {written.after:.0f} tokens on "
            f"average; before, {written.before:.0f}"
            + (f" ({written.cut_off} of all these answers were cut off)" if written.cut_off else "")
        )
    return lines


def warn_of_length(report: PairReport) -> list[str]:
    """Return a warning if a model may have learned only to write longer or shorter answers."""
    if report.follows_length:
        return [
            f"the model may merely favor {report.follows_length} answers: it clearly prefers them, and these pairs do "
            "not show that it judges by anything else; add pairs whose answers are about equally long"
        ]
    if report.written and report.written.after > _MUCH_LONGER * report.written.before:
        return ["the model's answers have grown much longer; read some, and raise `beta` if they ramble"]
    return []


def _format(score: Estimate) -> str:
    metric = Metric.ACCURACY
    return f"{metric.format_value(score.value)} ({score.format_interval(metric)}) on {pluralize(score.rows, 'pair')}"
