"""Choose the metric for a language model's answers from the references, and score one answer by it."""

import re
import statistics
import unicodedata
from collections.abc import Sequence
from fractions import Fraction

from hydra_node.evaluation import chrf
from hydra_node.evaluation.metrics import Metric, Prediction

_MOST = 0.9
_SHORT_WORDS, _SHORT_BYTES = 5, 40
_SENTENCE_BYTES = 400
_NUMBER = re.compile(
    r"(?P<sign>(?<![\w)])[-\N{MINUS SIGN}])?\$?"
    r"(?:(?P<grouped>\d{1,3}(?:,\d{3}){1,9}(?!\d)(?:\.\d{1,30})?)|(?P<plain>\d{1,30}(?:[.,]\d{1,30}|/[1-9]\d{0,29})?)"
    r"|(?<![\w.])(?P<fraction>\.\d{1,30}))"
)
_MARKED = re.compile(rf"(?:####|\\boxed\{{|answer is:?)[\s*]{{0,9}}{_NUMBER.pattern}", re.IGNORECASE)
_EDGES = " .,;:!?\"'*`\u00a1\u00bf\u00ab\u00bb\u2018\u2019\u201c\u201d\u201e\u3002\u0964\u061f\u1362"


def choose_metric(references: Sequence[str], *, is_translation: bool) -> Metric | None:
    """Return the metric that suits answers with these `references`, or None if they are long and open-ended.

    An overlap with one long reference says little, and long answers take long to write.
    """

    def mostly(found: Sequence[object]) -> bool:
        return sum(map(bool, found)) >= _MOST * len(found)

    if is_translation:
        return Metric.CHRF
    if mostly([_MARKED.search(each) or _NUMBER.fullmatch(each.strip()) for each in references]):
        return Metric.NUMBER_MATCH
    if mostly([len(each.split()) <= _SHORT_WORDS and len(each.encode()) <= _SHORT_BYTES for each in references]):
        return Metric.EXACT_MATCH
    return Metric.CHRF if statistics.median(len(each.encode()) for each in references) <= _SENTENCE_BYTES else None


def score_answer(metric: Metric, answer: str, reference: str) -> Prediction:
    """Score an `answer` by chrF, or as right (1) or wrong (0) by one of the two kinds of exact match."""
    if metric is Metric.CHRF:
        return Prediction(chrf.score_row(answer, reference), 1, answer, reference)
    if metric is Metric.NUMBER_MATCH and (wanted := final_number(reference)) is not None:
        return Prediction(float(final_number(answer) == wanted), 1, answer, reference)
    return Prediction(float(_normalize(answer) == _normalize(reference)), 1, answer, reference)


def final_number(text: str) -> Fraction | None:
    r"""Return the last number that a text marks as its result, or else its last number, or None if it has none.

    The marks are "####", as in GSM8K, "\boxed{" and "answer is".
    """
    found = list(_MARKED.finditer(text)) or list(_NUMBER.finditer(text))
    if not found:
        return None
    last = found[-1]
    digits = (
        last["grouped"].replace(",", "") if last["grouped"] else last["fraction"] or last["plain"].replace(",", ".")
    )
    return -Fraction(digits) if last["sign"] else Fraction(digits)


def _normalize(text: str) -> str:
    """Remove case, spacing, and the marks around a whole answer. Those within it can matter, as in 3.5 or C#."""
    words = " ".join(unicodedata.normalize("NFKC", text).casefold().split())
    return words.strip(_EDGES) or words
