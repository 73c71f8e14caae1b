"""Word and character error rates over lists of transcripts, counted as Hydra's own reports count them."""

from collections.abc import Callable, Sequence

from hydra_node.evaluation.transcripts import Errors, count_character_errors, count_word_errors
from hydra_node.models.speech.orthography import Orthography


def word_error(references: Sequence[str], hypotheses: Sequence[str]) -> float:
    """Return the word error rate of a model's transcripts, the `hypotheses`, given the true ones, the `references`.

    The rate is the number of substituted, missing and inserted words for each true word, so it can exceed 1.
    """
    return _rate(count_word_errors, references, hypotheses)


def character_error(references: Sequence[str], hypotheses: Sequence[str]) -> float:
    """Return the character error rate of a model's transcripts, the `hypotheses`, given the true `references`.

    The rate is the number of substituted, missing and inserted characters for each true one, so it can exceed 1.
    """
    return _rate(count_character_errors, references, hypotheses)


def _rate(count: Callable[..., Errors], references: Sequence[str], hypotheses: Sequence[str]) -> float:
    orthography = Orthography.of(references)
    counts = [count(*pair, orthography) for pair in zip(references, hypotheses, strict=True)]
    return sum(each.errors for each in counts) / max(1, sum(each.length for each in counts))
